"""The commands that take an offset get every later record after a correction."""


def test_saved_offset_gets_every_later_record(cli):
    cli.run("topic", "create", "t")
    cli.run("push", "t", stdin="a\nb\nc\n")
    cli.run("topic", "delete-rows", "t", "--where", "value = 'a'", "--yes")
    cli.run("push", "t", stdin="d\ne\n")
    assert cli.text("tail", "t", "--start", "3") == "d\ne\n"
