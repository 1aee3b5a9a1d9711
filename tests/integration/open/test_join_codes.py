import pathlib
import random
import runpy
import textwrap

import paths
import pytest

from papilio._launch.arguments import parse
from papilio._membership.invitations import join_code
from papilio._version import VERSION

CODE = join_code.JoinCode(bytes(range(32)), ("localhost:29599", "[::1]:29599"))
TEXT = str(CODE)
LINES = textwrap.wrap(TEXT, 30)


@pytest.mark.parametrize(
    "text",
    [
        TEXT.upper(),
        f"`{TEXT}`.",
        f"Hi! Type “papilio run --join {TEXT}” and/or ask me at 10. Papilio 2 comes later today.",
        "\r\n> ".join(LINES),
        "=\n".join(LINES),
        "\u200b\xad".join(LINES),
        f"{TEXT}\n> {TEXT}",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_code_survives_chat_and_mail(tmp_path, text, encoding):
    (tmp_path / "mail").write_text(text, encoding)
    for given in (text, str(tmp_path / "mail")):
        assert parse(["--join", given])[0].code == CODE


def test_the_shell_may_split_a_code():
    assert parse(["--join", *LINES])[0].code == CODE


def test_no_typo_leads_to_another_job():
    for at in range(8, len(TEXT) - 1):
        for text in (TEXT[:at], TEXT[:at] + "bc"[TEXT[at] == "b"] + TEXT[at + 1 :]):
            with pytest.raises(ValueError, match="truncated or mistyped"):
                join_code.parse(text)


@pytest.mark.parametrize(
    "arguments, words",
    [
        (["--join", TEXT[:-9]], "truncated or mistyped"),
        (["--join", TEXT.replace("papilio1", "papilio2")], f"a newer Papilio than {VERSION}"),
        (["--join", f"{TEXT} {CODE._replace(owner=bytes(32))}"], "contains 2 join codes"),
        (["--join", TEXT, __file__], "brings the job's script"),
        (["--join", "anna.invite"], "required: script"),
        (["-n", "2"], "required: script"),
        (["-n", "2", "--open", __file__], "--open needs --start"),
        (["--start", "--share", "data", __file__], "--share needs --start --open"),
        (["--start", "--open", "--allow-pickle", __file__], "cannot go with --open"),
        (["--start", "--open", "--max-miners", "0", __file__], "must be above 0"),
        (["--start", "--accept", "1", __file__], "needs --join with a join code"),
    ],
)
def test_wrong_flags_are_explained(capsys, arguments, words):
    with pytest.raises(SystemExit):
        parse(arguments)
    assert words in capsys.readouterr().err


def test_only_volunteers_restart_by_default():
    assert parse(["--join", TEXT])[0].restarts == 10
    assert parse(["--join", TEXT, "--restarts", "0"])[0].restarts == 0
    options, _ = parse(["-n", "1", __file__, "--open", "--name", "x"])
    assert (options.restarts, options.arguments) == (0, ["--open", "--name", "x"])


def test_the_parsers_raise_only_value_errors():
    fuzz = runpy.run_path(str(pathlib.Path(paths.TESTS, "fuzz/python_parsers.py")))
    chance, seeds, accepted = random.Random(1), list(fuzz["seeds"]()), 0
    words = b'-1 0 1e999 9007199254740991 null [] {} "" , ../ / . \\ud800 \\u0000 \xff'.split()
    for _ in range(10_000):
        data = bytearray(chance.choice(seeds))
        at = chance.randrange(1, len(data))
        data[at : at + chance.randrange(4)] = chance.choice(words)
        accepted += fuzz["accepts"](bytes(data))
    fuzz["open_reception"]()[0].close()
    assert 1000 < accepted < 9000
