"""Keys and invitations that an editor or PowerShell has saved in another encoding."""

import pytest

from paceline import federated
from paceline.federated.deployment import keys
from paceline.launching.cluster import invitation

each_encoding = pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
each_mark = pytest.mark.parametrize("mark", ["\ufeff", ""])


@each_encoding
@each_mark
def test_a_sites_key_is_read(mark, encoding, tmp_path):
    file = federated.enrol(tmp_path, sites="north")["north"]
    key = keys.read(file, keys.SiteKey, "a key")
    file.write_bytes((mark + file.read_text().replace("\n", "\r\n")).encode(encoding))
    assert keys.read(file, keys.SiteKey, "a key") == key


@each_encoding
@each_mark
def test_an_invitation_is_read(mark, encoding, tmp_path):
    sent, file = invitation.Invitation("tcp:127.0.0.1:7000", bytes(range(32))), tmp_path / "invitation"
    file.touch(0o600)
    file.write_bytes(f"{mark}{sent}\r\n".encode(encoding))
    assert invitation.find(str(file)) == invitation.find(f"{mark}{sent}") == sent
