"""`raftkv certs`: the files that it writes, and its errors."""

from pathlib import Path

from click.testing import CliRunner

from raftkv.cli.main import main


def test_prints_next_steps_and_never_overwrites_a_ca(tmp_path: Path) -> None:
    place = tmp_path / "certs"
    made = CliRunner().invoke(main, ["certs", str(place), "n1.example.com", "10.0.0.0/8"])
    assert made.exit_code == 0, made.output
    assert f"raftkv node --ca-dir {place}" in made.output
    assert f"Clients trust {place / 'ca.crt'}" in made.output
    before = (place / "ca.key").read_bytes()
    again = CliRunner().invoke(main, ["certs", str(place)])
    assert again.exit_code == 1
    assert "ca.crt exists" in again.stderr
    assert (place / "ca.key").read_bytes() == before


def test_invalid_arguments_are_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for arguments, code, says in (
        ([], 2, "Missing argument 'DIR'"),
        ([str(tmp_path / "new"), "http://n1:7401"], 2, "http://n1:7401"),
        ([str(tmp_path / "file")], 2, "is a file"),
        ([str(tmp_path / "file" / "below")], 1, "cannot write to"),
    ):
        refused = CliRunner().invoke(main, ["certs", *arguments])
        assert refused.exit_code == code, refused.output
        assert says in refused.stderr
    assert not (tmp_path / "new").exists()
