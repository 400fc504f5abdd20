"""Usage errors, help and shell completion."""

import shlex

import pytest

from jjq.cli import main
from jjq.cli.commands import SECTIONS, root


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("JJQ_STORE", raising=False)
    monkeypatch.delenv("JJQ_BROKER", raising=False)


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("tail t --since 5", "--start?"),
        ("serve --http-prot 1", "--http-port?"),
        ("tail t --from-beginning", "--start?"),
        ("tail t --bootstrap-server x", "--broker?"),
        ("tail --topic t", "jjq tail TOPIC"),
        ("pop --group g", "jjq pop SUBSCRIBER"),
        ("topic create t --num-partitions 3", "--partitions?"),
        ("topic --create --topic t", "jjq topic create?"),
        ("produce t", "push?"),
        ("topic delete t --force", "--yes?"),
        ("tail t --colunms=n", "--columns?"),
        ("tial t", "tail?"),
        ("topic ls", "list?"),
        ("pause t", "topic pause, pipe pause or channel pause?"),
        ("rm t", "topic delete, pipe delete, subscriber delete, channel delete or group delete?"),
        ("segment frob", "list, show"),
        ("tail t --start -10 minutes", "'-10 minutes'"),
        ("pop t s", "jjq pop SUBSCRIBER"),
        ("tail t --nothing-like-it", "--nothing-like-it"),
    ],
)
def test_a_usage_error_ends_with_its_suggestion(line, suggestion, capsys):
    assert main(shlex.split(line)) == 2
    problem, pointer = capsys.readouterr().err.splitlines()
    assert problem.endswith(suggestion)
    assert "--help" in pointer


@pytest.mark.parametrize(
    "line", ["topic create t --store --json", "--store --json topic create t", "topic create t --store"]
)
def test_an_option_is_not_taken_as_a_missing_value(line, tmp_path):
    assert main(line.split()) == 2
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "words", [["- a list item"], ["--not an option"], ["--", "--help"], ["--", "-n=2"], ["-"], [""]]
)
def test_values_that_resemble_options_are_stored_unchanged(words, capsys):
    assert main(["topic", "create", "t"]) == main(["publish", "t", *words]) == 0
    capsys.readouterr()
    assert main(["tail", "t"]) == 0
    assert capsys.readouterr().out == f"{words[-1]}\n"


@pytest.mark.parametrize(("words", "group"), [([], root), (["topic"], root.commands["topic"])])
def test_a_group_without_a_command_lists_its_commands(words, group, capsys):
    assert main(words) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert [name for name in group.commands if f"\n  {name} " not in err] == []


def test_table_of_commands_has_each_command_s_own_name_and_summary():
    listed = {name: entry.summary for section in SECTIONS.values() for name, entry in section.items()}
    assert listed == {command.name: command.get_short_help_str(100) for command in root.commands.values()}


def test_help_is_also_a_command(capsys):
    with pytest.raises(SystemExit) as stopped:
        main(["help", "topic", "create"])
    assert stopped.value.code == 0
    assert "--partitions N" in capsys.readouterr().out


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts(shell, capsys):
    assert main(["completion", shell]) == 0
    assert f"_JJQ_COMPLETE={shell}_complete" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("line", "completions"),
    [
        ("jjq --store s topic de", ["plain,describe", "plain,delete-rows", "plain,delete"]),
        ("jjq tail t --fo", ["plain,--follow"]),
        ("jjq tail t -o j", ["plain,json"]),
        ("jjq push t ro", ["file,ro"]),
    ],
)
def test_completion_of_commands_options_choices_and_files(line, completions, monkeypatch, capsys):
    monkeypatch.setenv("_JJQ_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", line)
    monkeypatch.setenv("COMP_CWORD", str(line.count(" ")))
    assert main([]) == 0
    assert capsys.readouterr().out.split() == completions
