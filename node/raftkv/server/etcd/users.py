"""etcd's Auth service: logins, users, roles and permissions.

All of etcd's rules for users are implemented here. Each change is computed from the node's copy of
the users, and retried if another change was applied first (see `raftkv.kv.users`).
"""

import asyncio
import base64
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from msgspec.structs import replace

from raftkv.kv.commands import ChangeUsers, encode_command
from raftkv.kv.outcomes import Applied
from raftkv.kv.users import Permission, RolePermissions, User, Users, encode_users
from raftkv.server.auth.access import NODE, USER_NEEDED, Admin, AnyRole, Caller
from raftkv.server.auth.users import (
    ROOT,
    check_password,
    with_bcrypt_hash,
    with_password,
    with_unknown_password,
)
from raftkv.server.etcd import errors
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.errors import EtcdError
from raftkv.server.etcd.messages import TO_THE_END
from raftkv.server.etcd.service import TIMEOUT_SECONDS, EtcdService
from raftkv.server.grpc.call import Call, Code
from raftkv.server.loop.threads import finish_in_thread
from raftkv.server.problems import Refused

#: Computes the command for a request from the current users; None if nothing has to change.
type ComputeChange[Request: Message] = Callable[[Users, Request], ChangeUsers | None]

# All users are stored in one record, which every node keeps in memory.
_BYTES_MAX: Final = 4 << 20
_ATTEMPTS_MAX: Final = 10
# Concurrent password hashes. Each takes a core and 16 MB.
_HASHES_MAX: Final = 2
# All listeners share these threads, because the allocator keeps 16 MB for each thread that hashed.
_HASHERS: Final = ThreadPoolExecutor(_HASHES_MAX, thread_name_prefix="password")


class Accounts:
    """The handlers of the Auth service."""

    def __init__(self, etcd: EtcdService) -> None:
        self._etcd = etcd
        self._hashing = asyncio.Semaphore(_HASHES_MAX)

    # ---- logins -----------------------------------------------------------------------------

    def authenticate(self, call: Call, message: bytes) -> None:
        """Exchange a password for a token. A file token also works as a password."""
        call.run(self._authenticate(call, rpc.AuthenticateRequest.FromString(message)))

    async def _authenticate(self, call: Call, request: rpc.AuthenticateRequest) -> None:
        callers, view = self._etcd.callers, self._etcd.driver.view
        # Its administrator must be able to save the last copy. Other members check the token
        # against the current password.
        users = view.users if view.is_directory_deleted else None
        if users is None:
            users = await self._users(NODE)
        if callers.is_open[call.is_local]:
            raise EtcdError(errors.AUTH_NOT_ENABLED)
        if (refusal := callers.refusal(is_local=call.is_local)) is not None:
            raise Refused.because(refusal)
        user = users.users.get(request.name) if users.auth_enabled else None
        if user is not None:  # an unknown name may be a mistyped password, so it is not logged
            call.caller = Caller(who=f"user {request.name}")
        proof = None
        if users.auth_enabled:
            # Rejecting an unknown user takes as long as checking a known one.
            proof = await self._hash(partial(check_password, user or User(), request.password))
        if proof is not None:
            token = callers.issue_token(users, request.name, proof)
        else:
            token, caller = request.password, Caller()
            callers.attach(caller, (token,), None, is_local=call.is_local)
            # Accept only file tokens: a user's token is not a password.
            if not caller.is_exempt:
                has_no_password = user is not None and not user.proof_digest
                raise EtcdError(errors.NO_PASSWORD if has_no_password else errors.AUTH_FAILED)
        response = rpc.AuthenticateResponse(header=self._etcd.current_header(), token=token)
        call.respond(response.SerializeToString())

    async def _with_password(
        self, request: rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest
    ) -> User:
        if not request.hashedPassword:
            return await self._hash(partial(with_password, request.password))
        if request.password:
            raise _invalid("give either password or hashedPassword, not both")
        try:
            return with_bcrypt_hash(base64.b64decode(request.hashedPassword, validate=True))
        except ValueError as error:
            raise _invalid(f"hashedPassword must be a bcrypt hash in base64: {error}") from None

    async def _hash[T](self, work: Callable[[], T]) -> T:
        # Logins wait at the semaphore, where an abandoned one frees its memory immediately.
        async with self._hashing:
            return await finish_in_thread(work, _HASHERS)

    # ---- queries ----------------------------------------------------------------------------

    async def _users(self, caller: Caller) -> Users:
        """Return the users, including every acknowledged change."""
        await self._etcd.service.barrier(TIMEOUT_SECONDS, caller)
        users = self._etcd.driver.view.users
        assert users is not None, "the node must have started before it serves reads"
        return users

    async def status(self, caller: Caller, _: rpc.AuthStatusRequest) -> rpc.AuthStatusResponse:
        # As in etcd, clients may ask whether they have to log in.
        is_anonymous = caller.allow_if_missing(USER_NEEDED)
        if not is_anonymous:
            caller.must_be_allowed(AnyRole())
        users = await self._users(NODE)
        return rpc.AuthStatusResponse(
            header=self._etcd.header(0) if is_anonymous else self._etcd.current_header(),
            enabled=users.auth_enabled,
            # In etcd, enabling takes no revision, so a JWT that was signed before it stays valid.
            authRevision=users.revision if users.auth_enabled else users.revision + 1,
        )

    async def get_user(
        self, caller: Caller, request: rpc.AuthUserGetRequest
    ) -> rpc.AuthUserGetResponse:
        """Return a user's roles. Users other than root may ask only about themselves."""
        if caller.user == request.name:
            caller.is_allowed = True
        else:
            caller.must_be_allowed(Admin())
        user = _user(await self._users(caller), request.name)
        return rpc.AuthUserGetResponse(header=self._etcd.current_header(), roles=user.roles)

    async def list_users(
        self, caller: Caller, _: rpc.AuthUserListRequest
    ) -> rpc.AuthUserListResponse:
        caller.must_be_allowed(Admin())
        users = await self._users(caller)
        return rpc.AuthUserListResponse(
            header=self._etcd.current_header(), users=sorted(users.users)
        )

    async def get_role(
        self, caller: Caller, request: rpc.AuthRoleGetRequest
    ) -> rpc.AuthRoleGetResponse:
        """Return a role's permissions. Users other than root may ask only about their own roles."""
        users = await self._users(caller)
        user = users.users.get(caller.user or "")
        if user is not None and request.role in user.roles:
            caller.is_allowed = True
        else:
            caller.must_be_allowed(Admin())
        permissions = map(_to_wire, _role(users, request.role))
        everything = rpc.Permission(permType=rpc.Permission.READWRITE, range_end=b"\0")
        return rpc.AuthRoleGetResponse(
            header=self._etcd.current_header(),
            perm=[everything] if request.role == ROOT else permissions,
        )

    async def list_roles(
        self, caller: Caller, _: rpc.AuthRoleListRequest
    ) -> rpc.AuthRoleListResponse:
        caller.must_be_allowed(Admin())
        users = await self._users(caller)
        return rpc.AuthRoleListResponse(
            header=self._etcd.current_header(), roles=sorted(users.roles)
        )

    # ---- changes ----------------------------------------------------------------------------

    async def add_user(self, caller: Caller, request: rpc.AuthUserAddRequest) -> Message:
        caller.must_be_allowed(Admin())
        user = User()
        if not request.options.no_password:
            user = await self._with_password(request)

        def add(users: Users, request: rpc.AuthUserAddRequest) -> ChangeUsers:
            if not request.name:
                raise EtcdError(errors.USER_EMPTY)
            if request.name in users.users:
                raise EtcdError(errors.USER_EXISTS)
            return ChangeUsers(users.revision, users.auth_enabled, {request.name: user})

        return await self._change(add, caller, request)

    async def set_password(
        self, caller: Caller, request: rpc.AuthUserChangePasswordRequest
    ) -> Message:
        caller.must_be_allowed(Admin())
        result = with_unknown_password()  # as in etcd, an empty password disables login
        if request.password or request.hashedPassword:
            result = await self._with_password(request)

        def change(users: Users, request: rpc.AuthUserChangePasswordRequest) -> ChangeUsers:
            user = _user(users, request.name)
            if not user.proof_digest:
                raise _invalid("the user was added with no_password, and cannot get a password")
            user = replace(result, roles=user.roles)
            return ChangeUsers(users.revision, users.auth_enabled, {request.name: user})

        return await self._change(change, caller, request)

    async def change(self, caller: Caller, request: Message) -> Message:
        return await self._change(_CHANGES[type(request)], caller, request)

    async def _change[Request: Message](
        self, change: ComputeChange[Request], caller: Caller, request: Request
    ) -> Message:
        caller.must_be_allowed(Admin())
        for _ in range(_ATTEMPTS_MAX):
            users = await self._users(caller)
            command = change(users, request)
            if command is None or await self._apply(users, command, caller):
                break
        else:
            raise EtcdError(errors.OLD_USERS)
        # Apply the change on this node before responding, so that the next call sees it.
        await self._users(NODE)
        response = getattr(rpc, type(request).__name__.replace("Request", "Response"))
        result: Message = response(header=self._etcd.current_header())
        return result

    async def _apply(self, users: Users, command: ChangeUsers, caller: Caller) -> bool:
        """Apply ``command``. Return False on a concurrent update."""
        is_growing = any((*command.users.values(), *command.roles.values()))
        if is_growing and len(encode_users(users)) + len(encode_command(command)) > _BYTES_MAX:
            raise EtcdError(errors.TOO_MANY_USERS)
        try:
            await self._etcd.write(command, Applied, caller)
        except EtcdError as error:
            if error.status is errors.OLD_USERS:
                return False
            raise
        return True


def _invalid(text: str) -> EtcdError:
    return EtcdError(errors.RpcStatus(Code.INVALID_ARGUMENT, f"etcdserver: {text}"))


def _user(users: Users, name: str) -> User:
    if name not in users.users:
        raise EtcdError(errors.USER_NOT_FOUND)
    return users.users[name]


def _role(users: Users, name: str) -> RolePermissions:
    if name not in users.roles:
        raise EtcdError(errors.ROLE_NOT_FOUND)
    return users.roles[name]


# ---- the command for each request -----------------------------------------------------------


def _enable(users: Users, _: rpc.AuthEnableRequest) -> ChangeUsers | None:
    if users.auth_enabled:
        return None
    if ROOT not in users.users:
        raise EtcdError(errors.NO_ROOT_USER)
    if ROOT not in users.users[ROOT].roles:
        raise EtcdError(errors.NO_ROOT_ROLE)
    return ChangeUsers(users.revision, auth_enabled=True)


def _disable(users: Users, _: rpc.AuthDisableRequest) -> ChangeUsers | None:
    return ChangeUsers(users.revision, auth_enabled=False) if users.auth_enabled else None


def _delete_user(users: Users, request: rpc.AuthUserDeleteRequest) -> ChangeUsers:
    if users.auth_enabled and request.name == ROOT:
        raise EtcdError(errors.INVALID_MANAGEMENT)
    _user(users, request.name)
    return ChangeUsers(users.revision, users.auth_enabled, {request.name: None})


def _grant_role(users: Users, request: rpc.AuthUserGrantRoleRequest) -> ChangeUsers | None:
    user = _user(users, request.user)
    if request.role != ROOT:
        _role(users, request.role)
    if request.role in user.roles:
        return None
    given = replace(user, roles=tuple(sorted((*user.roles, request.role))))
    return ChangeUsers(users.revision, users.auth_enabled, {request.user: given})


def _revoke_role(users: Users, request: rpc.AuthUserRevokeRoleRequest) -> ChangeUsers:
    if users.auth_enabled and request.name == request.role == ROOT:
        raise EtcdError(errors.INVALID_MANAGEMENT)
    user = _user(users, request.name)
    if request.role not in user.roles:
        raise EtcdError(errors.ROLE_NOT_GRANTED)
    remaining = _without(user, request.role)
    return ChangeUsers(users.revision, users.auth_enabled, {request.name: remaining})


def _without(user: User, role: str) -> User:
    return replace(user, roles=tuple(each for each in user.roles if each != role))


def _add_role(users: Users, request: rpc.AuthRoleAddRequest) -> ChangeUsers:
    if not request.name:
        raise EtcdError(errors.ROLE_EMPTY)
    if request.name in users.roles:
        raise EtcdError(errors.ROLE_EXISTS)
    return ChangeUsers(users.revision, users.auth_enabled, {}, {request.name: ()})


def _delete_role(users: Users, request: rpc.AuthRoleDeleteRequest) -> ChangeUsers:
    role = request.role
    if users.auth_enabled and role == ROOT:
        raise EtcdError(errors.INVALID_MANAGEMENT)
    _role(users, role)
    holders: dict[str, User | None] = {
        name: _without(u, role) for name, u in users.users.items() if role in u.roles
    }
    return ChangeUsers(users.revision, users.auth_enabled, holders, {role: None})


def _grant_permission(users: Users, request: rpc.AuthRoleGrantPermissionRequest) -> ChangeUsers:
    if not request.HasField("perm"):
        raise EtcdError(errors.PERMISSION_NOT_GIVEN)
    if request.perm.permType not in rpc.Permission.Type.values():
        raise _invalid("permType must be READ, WRITE or READWRITE")
    given = _permission(request.perm)
    if not given.start or (given.end and given.end <= given.start):
        raise EtcdError(errors.INVALID_MANAGEMENT)
    others = [p for p in _role(users, request.name) if (p.start, p.end) != (given.start, given.end)]
    role = tuple(sorted((*others, given), key=lambda each: each.start))
    return ChangeUsers(users.revision, users.auth_enabled, {}, {request.name: role})


def _revoke_permission(users: Users, request: rpc.AuthRoleRevokePermissionRequest) -> ChangeUsers:
    role = _role(users, request.role)
    revoked = _permission(rpc.Permission(key=request.key, range_end=request.range_end))
    remaining = tuple(p for p in role if (p.start, p.end) != (revoked.start, revoked.end))
    if len(remaining) == len(role):
        raise EtcdError(errors.PERMISSION_NOT_GRANTED)
    return ChangeUsers(users.revision, users.auth_enabled, {}, {request.role: remaining})


def _permission(permission: rpc.Permission) -> Permission:
    kind, end = permission.permType, permission.range_end
    return Permission(
        permission.key,
        None if end == TO_THE_END else end,
        reads=kind != rpc.Permission.WRITE,
        writes=kind != rpc.Permission.READ,
    )


def _to_wire(permission: Permission) -> rpc.Permission:
    both = permission.reads and permission.writes
    kind = rpc.Permission.READ if permission.reads else rpc.Permission.WRITE
    return rpc.Permission(
        permType=rpc.Permission.READWRITE if both else kind,
        key=permission.start,
        range_end=TO_THE_END if permission.end is None else permission.end,
    )


_CHANGES: Final[dict[type[Message], ComputeChange[Any]]] = {
    rpc.AuthEnableRequest: _enable,
    rpc.AuthDisableRequest: _disable,
    rpc.AuthUserDeleteRequest: _delete_user,
    rpc.AuthUserGrantRoleRequest: _grant_role,
    rpc.AuthUserRevokeRoleRequest: _revoke_role,
    rpc.AuthRoleAddRequest: _add_role,
    rpc.AuthRoleDeleteRequest: _delete_role,
    rpc.AuthRoleGrantPermissionRequest: _grant_permission,
    rpc.AuthRoleRevokePermissionRequest: _revoke_permission,
}
