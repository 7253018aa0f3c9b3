"""Who is let in while the node does not know the cluster's users yet."""

from types import SimpleNamespace

import pytest

from raftkv.kv.users import NO_USERS, Users
from raftkv.server.api.problems import UNINITIALISED, Refused
from raftkv.server.auth.callers import Callers


async def test_nobody_is_let_in_before_the_users_are_known() -> None:
    driver = SimpleNamespace(users=None, on_users=[])
    callers = Callers(None, driver)
    assert not callers.are_free
    with pytest.raises(Refused) as refused:
        await callers.know(0.01)
    assert refused.value.problem.kind is UNINITIALISED
    (tell,) = driver.on_users
    tell(NO_USERS)
    await callers.know(0.01)
    assert callers.are_free
    tell(Users(are_needed=True))
    assert not callers.are_free
    with pytest.raises(Refused):
        callers.grants(())
