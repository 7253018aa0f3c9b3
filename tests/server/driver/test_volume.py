"""Detection of unsafe file systems."""

from pathlib import Path

import pytest

from raftkv.server.driver.volume import unsafe_file_system

MOUNTS = """\
overlay / overlay rw,relatime 0 0
/dev/sda1 /data ext4 rw 0 0
server:/export /data/shared nfs4 rw,vers=4.2 0 0
//server/share /mnt/my\\040files cifs rw 0 0
"""


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        ("/data/n1", None),
        ("/data/shared/n1", "nfs4"),
        ("/data/shared2/n1", None),
        ("/mnt/my files/n1", "cifs"),
        ("/n1", None),
    ],
)
def test_network_file_systems_are_found_by_the_nearest_mount(data: str, kind: str | None) -> None:
    assert unsafe_file_system(Path(data), MOUNTS) == kind
