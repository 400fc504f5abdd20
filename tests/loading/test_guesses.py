"""A guess holds for a whole load, rests on its own column and is reported. No possible data is skipped."""

import datetime as dt
import os
import re
import threading

import pytest

from jjq.loading.options import InputError
from tests.support.loading import load

BATCHES = pytest.mark.parametrize("batch_bytes", [16, 1 << 20])


@pytest.fixture
def path(tmp_path):
    return tmp_path / "in.csv"


def column(*cells):
    return "n,v\n" + "".join(f'{index},"{cell}"\n' for index, cell in enumerate(cells))


@pytest.mark.parametrize(
    "title",
    [
        "Stock list\n",
        "Stock,,\n,,\n",
        "Stock list,,\nas of last week,,\n\n",
        "Stock list\n2021-06-07\n\n",
        "Owner:,ann\nDay:,2021-06-07\n\n",
        "Goods,\n",
    ],
)
def test_plain_titles_are_skipped_and_reported(path, capsys, title):
    assert load(path, title + "item,shelf,n\nnut,a,1\nbolt,b,2\n")["n"].to_pylist() == [1, 2]
    assert "--header-line" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("above", "columns"),
    [
        ("part,n\nnut,1\n\n", None),
        ("part\nnut\nbolt\n\n", None),
        ("1\n2\n\n", None),
        ("cog,c,red,x\n", "item:string shelf:string colour:string size:string"),
    ],
)
def test_possible_data_above_the_header_needs_a_flag(path, above, columns):
    with pytest.raises(InputError, match="--header-line"):
        load(path, above + "item,shelf,colour,size\nnut,a,red,s\nbolt,b,blue,m\npin,b,grey,l\n", columns)
    assert load(path, None, columns, header_line=above.count("\n") + 1)["item"].to_pylist() == ["nut", "bolt", "pin"]


def test_rows_above_a_side_note_are_data(path):
    table = load(path, "item,shelf,,\nnut,a,,\nbolt,b,rusty,reorder\npin,c,,\ncog,d,,\n")
    assert table["item"].to_pylist() == ["nut", "bolt", "pin", "cog"]
    assert table["column_4"].to_pylist() == ["", "reorder", "", ""]


@pytest.mark.parametrize("first", ["1,2", "1.5e-03,-.5", "nut,4", "2021-06-07,NA", "1999,7"])
def test_first_row_like_the_others_is_not_taken_as_the_header(path, first):
    with pytest.raises(InputError, match="--no-header"):
        load(path, f"{first}\n{first}\n{first}\n")
    assert len(load(path, no_header=True)) == 3
    assert len(load(path, header_line=1)) == 2


@pytest.mark.parametrize("header", ["land,2020,2021", "land,2021-06,2021-07", "land,n,5", ",0,1"])
def test_header_may_contain_numbers(path, header):
    assert len(load(path, f"{header}\nch,1.5,2\nat,3,4\n")) == 2


@BATCHES
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_blank_lines_of_one_column_are_nulls(path, end, batch_bytes):
    text = end.join(["v", "", "1000000", "", "", "2000000", "", ""])
    values = [None, 1000000, None, None, 2000000]
    assert load(path, text, batch_bytes=batch_bytes)["v"].to_pylist() == values
    assert load(path, keep_empty_rows=True, batch_bytes=batch_bytes)["v"].to_pylist() == [*values, None]
    assert load(path, skip_empty_rows=True, batch_bytes=batch_bytes)["v"].to_pylist() == [1000000, 2000000]


def test_doubled_carriage_returns_are_not_blank_lines(path):
    assert load(path, "v\r\r\n1\r\r\n2\r\r\n")["v"].to_pylist() == [1, 2]


def test_one_word_above_numbers_is_a_value(path):
    assert load(path, "size,item\nM,cap\n42,shoe\n44,boot\n")["size"].to_pylist() == ["M", "42", "44"]
    with pytest.raises(InputError, match="--skip-rows"):
        load(path, "mass,item\n[kg],name\n42,shoe\n44,boot\n")


@BATCHES
@pytest.mark.parametrize("columns", [None, "firm:string n:double"])
def test_final_total_stops_the_load_only_if_it_is_a_sum(path, columns, batch_bytes):
    text = 'firm,n\nAral,"1,000.5"\nTotal,"1,000.5"\nEsso,20\nTotal,{}\n'
    assert load(path, text.format(7), columns, batch_bytes=batch_bytes)["n"].to_pylist() == [1000.5, 1000.5, 20, 7]
    with pytest.raises(InputError, match="--skip-footer") as caught:
        load(path, text.format(2021), columns, batch_bytes=batch_bytes)
    assert caught.value.details["line"] == 5


@BATCHES
@pytest.mark.parametrize("columns", [None, "n:int64 v:double"])
@pytest.mark.slow
def test_decimal_mark_holds_for_every_batch(path, capsys, columns, batch_bytes):
    table = load(path, column(*["7.250"] * 5, "3,5"), columns, batch_bytes=batch_bytes)
    assert table["v"].to_pylist() == [7250] * 5 + [3.5]
    assert capsys.readouterr().out.count("--decimal") == 1
    for cells in (["0.5", *["7.250"] * 5, "3,5"], ["3,5", *["7.250"] * 5, "0.5"], ["0.5", "9", "9", "3,5", "7.250"]):
        with pytest.raises(InputError, match="--decimal"):
            load(path, column(*cells), columns, batch_bytes=batch_bytes)


@pytest.mark.parametrize("columns", [None, "v:double day:date"])
def test_conventions_hold_for_every_file(tmp_path, columns):
    (tmp_path / "1.tsv").write_text("v\tday\n7.250\t01/02/2021\n")
    (tmp_path / "2.tsv").write_text("V\tday\n3,5\t01/30/2021\n")
    assert load(tmp_path, None, columns).to_pydict() == {
        "v": [7250, 3.5],
        "day": [dt.date(2021, 1, 2), dt.date(2021, 1, 30)],
    }


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_pipe_stops_at_a_value_that_contradicts_the_guess(path):
    os.mkfifo(path)
    writer = threading.Thread(target=path.write_text, args=["v,w\n" + f"7.250,{'x' * 999}\n" * 200 + '"3,5",x\n'])
    writer.start()
    with pytest.raises(InputError, match="--decimal") as caught:
        load(path, None, "v:double w:string", batch_bytes=10_000)
    writer.join()
    assert caught.value.details["line"] == 202


@pytest.mark.parametrize(
    ("text", "flag"),
    [
        ('a,b\n7.250,"3,5"\n', "--decimal"),
        ('a,b\n"7,250",3.5\n', "--decimal"),
        ("a,b\n01/02/2021,30/01/2021\n", "--date-format"),
    ],
)
def test_another_column_does_not_settle_a_value(path, text, flag):
    with pytest.raises(InputError, match=flag):
        load(path, text)


def test_thousands_are_recognised_by_their_final_zeros(path):
    assert load(path, "a;b\n7.250;3,5\n12;4\n")["a"].to_pylist() == [7250, 12]
    assert load(path, "a;b\n7.250e-03;3,5\n")["a"].to_pylist() == [0.00725]


def test_each_column_and_nested_field_has_its_own_date_order(path):
    row = {"us": dt.date(2021, 1, 2), "de": dt.date(2021, 2, 1)}
    assert load(path, "us,de\n01/02/2021,01.02.2021\n01/30/2021,\n").to_pylist()[0] == row
    assert load(path, date_format=["%m/%d/%Y"]).to_pylist()[0] == row
    text = '{"o": {"us": "01/02/2021", "de": "01/02/2021"}}\n{"o": {"us": "01/30/2021", "de": "30/01/2021"}}'
    assert load(path.with_suffix(".json"), text)["o"][0].as_py() == row
    both = load(path, "us,de\n01/02/2021,01/02/2021\n01/30/2021,30/01/2021\n", date_format=["%d/%m/%Y", "%m/%d/%Y"])
    assert both.to_pylist()[0] == row


@pytest.mark.parametrize(
    "cells",
    [
        ["10.200.300", "11.100.100"],
        ["10.200.300", "4"],
        ["200,100,100", "128,255,255"],
        ["555\u00a0123\u00a0456"],
        ["2021-06-07 08:00-09:30", "2021-06-07 22:00-06:00"],
        ["2021-06-07 08-11"],
    ],
)
def test_codes_lists_and_ranges_stay_text(path, capsys, cells):
    assert load(path, column(*cells))["v"].to_pylist() == cells
    assert "'v'" in capsys.readouterr().out or "-" in cells[0]


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["1,200,300", "45,100", "7"], [1200300, 45100, 7]),
        (["1,5", "2"], [1.5, 2]),
        (["1.9", "1.10"], [1.9, 1.1]),
        (["2021-06-07 22:00-06:00"], [dt.datetime(2021, 6, 8, 4, tzinfo=dt.UTC)]),
    ],
)
def test_uncertain_types_are_reported(path, capsys, cells, values):
    assert load(path, column(*cells))["v"].to_pylist() == values
    assert "column 'v'" in capsys.readouterr().out


def test_plain_values_need_no_note(path, capsys):
    load(path, "a,b,c\n1.250,2021-06-07 08:00:00-09:00,1\n2.5,2021-06-07T08:00-09:00,2\n")
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(("name", "text"), [("in.csv", "v\n{}\n"), ("in.json", '{{"v": "{}"}}')])
def test_time_range_is_not_a_timestamp(tmp_path, name, text):
    with pytest.raises(InputError, match="--date-format"):
        load(tmp_path / name, text.format("2021-06-07 08:00-09:30"), "v:timestamp")
    table = load(tmp_path / name, None, "v:timestamp", date_format=["%Y-%m-%d %H:%M%z"])
    assert table["v"].to_pylist() == [dt.datetime(2021, 6, 7, 17, 30, tzinfo=dt.UTC)]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [r'"a\\b"', '"a""b"'])
def test_quoting_does_not_change_after_rows_that_depend_on_it(path, first):
    text = "v,w\n{},x\n" + f"y,{'z' * 999}\n" * 200 + '"5\\" nail",x\n'
    with pytest.raises(InputError, match="--quoting"):
        load(path, text.format(first), batch_bytes=70_000)
    assert load(path, text.format('"a,b"'), batch_bytes=70_000)["v"].to_pylist()[::201] == ["a,b", '5" nail']


def test_distinct_names_do_not_merge(tmp_path, capsys):
    path = tmp_path / "in.jsonl"
    table = load(path, '{"a2_1": 1, "re_sign": 3, "Id": 5}\n{"a21": 2, "resign": 4, "id": 6}')
    assert table.to_pydict() == {
        "a2_1": [1, None],
        "re_sign": [3, None],
        "Id": [5, 6],
        "a21": [None, 2],
        "resign": [None, 4],
    }
    with pytest.raises(InputError, match="'a21'"):
        load(path, '{"a21": 2}', "a2_1:int64")
    assert load(path, '{"homeTown": "x"}', "home_town:string").to_pydict() == {"home_town": ["x"]}
    assert "'homeTown'" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("first", "other"),
    [
        ("true", "False"),
        ("$5.00", "$12"),
        ("5 %", "7.5%"),
        ("ann@example.org", "bob@example.org"),
        ("https://example.org/a", "http://example.org"),
        ("0b8b4cd0-3035-4a2e-8bb6-7189f9deed61", "4a75b340-48e0-4be9-bbcc-f6ca841b2086"),
        ("NA", "35"),
    ],
)
def test_first_row_without_numbers_can_be_data(path, first, other):
    with pytest.raises(InputError, match="--no-header"):
        load(path, f"Ann,{first}\nBob,{other}\nCy,{other}\n")
    assert load(path, no_header=True)["column_1"].to_pylist() == ["Ann", "Bob", "Cy"]


@pytest.mark.parametrize(
    "text", ["true,guess\ntrue,false\n", "item,25%,50%\nnut,1,2\n", "year,NA,EU\n2020,1,2\n", ",name\n0,Ann\n"]
)
def test_header_may_contain_words_that_could_be_values(path, text):
    assert len(load(path, text)) == 1


@pytest.mark.parametrize("gap", ["", "\n", "\n,\n"])
def test_advice_for_units_counts_the_blank_lines_above_them(path, gap):
    with pytest.raises(InputError) as raised:
        load(path, f"mass,length\n{gap}kg,m\n1,2\n3,4\n")
    advised = int(re.search(r"--skip-rows (\d+)", str(raised.value))[1])
    assert load(path, skip_rows=advised)["mass"].to_pylist() == [1, 3]


def test_digits_are_dates_only_with_a_format_of_their_length(path):
    table = load(path, "day,n\n20210607,202106\n20211231,7\n", date_format=["%Y%m%d"])
    assert table.to_pydict() == {"day": [dt.date(2021, 6, 7), dt.date(2021, 12, 31)], "n": [202106, 7]}


@BATCHES
def test_possible_lists_beside_decimal_points_need_a_type(path, batch_bytes):
    with pytest.raises(InputError, match="--column rooms:string") as caught:
        load(path, 'rooms,area\n7,20\n"3,5",31\n"8,12",18.75\n', batch_bytes=batch_bytes)
    assert caught.value.details["line"] == 3
    assert load(path, None, "rooms:string area:double")["rooms"].to_pylist() == ["7", "3,5", "8,12"]
    assert load(path, None, "rooms:double area:double")["rooms"].to_pylist() == [7, 3.5, 8.12]


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ('a,b\n"3,5",1.5\n"3,05",2\n', [3.5, 3.05]),
        ("a;b\n3,5;52.52\n4;13.4\n", [3.5, 4]),
        ('a,b\n"3,5",1.5\n4,v2\n', [3.5, 4]),
        ('a,b\n"3,5",1.5\n"3,5,7",2\n', ["3,5", "3,5,7"]),
    ],
)
def test_commas_that_the_file_explains_are_accepted(path, text, values):
    assert load(path, text)["a"].to_pylist() == values


@pytest.mark.parametrize("above", ["# nightly, v2\n", "#a,b\n", "# one\n# two, three\n", "# a, b\n# c, d\n"])
def test_comment_as_wide_as_the_header_needs_a_flag(path, above):
    line = above.count("\n") + 1
    with pytest.raises(InputError, match=f"--header-line {line}"):
        load(path, above + "n,item\n1,nut\n2,bolt\n")
    assert load(path, header_line=line).to_pydict() == {"n": [1, 2], "item": ["nut", "bolt"]}


@pytest.mark.parametrize(
    ("text", "noted"),
    [
        ("# nightly, by cron\nitem,shelf\nnut,a\n", True),
        ("# x,y\n1,2\n3,4\n", True),
        ("#,item\nA,nut\n2,bolt\n3,pin\n", False),
        ("#id,item\n1,nut\n2,bolt\n", False),
        ("ann,red\nbob,blue\ncy,red\n", True),
        ("item,shelf\nnut,a\nitem,shelf\npin,b\n", True),
        ("item,shelf\nshelf,item\n", False),
    ],
)
def test_doubtful_header_is_used_and_reported(path, capsys, text, noted):
    assert len(load(path, text)) == text.count("\n") - 1
    assert ("header" in capsys.readouterr().out) == noted


def test_first_row_whose_cells_all_recur_is_not_taken_as_the_header(path):
    with pytest.raises(InputError, match="--no-header"):
        load(path, "hot,dry\nhot,wet\ncold,dry\n")
    assert (len(load(path, no_header=True)), len(load(path, header_line=1))) == (3, 2)


def test_later_file_without_a_known_column_is_reported(tmp_path, capsys):
    (tmp_path / "1.csv").write_text("item,shelf\nnut,a\n")
    (tmp_path / "2.csv").write_text("bolt,b\npin,c\n")
    with pytest.raises(InputError, match="--header-line 1") as caught:
        load(tmp_path)
    assert caught.value.details["file"].endswith("2.csv")
    assert load(tmp_path, header_line=1).column_names == ["item", "shelf", "bolt", "b"]
    for text, noted in (("Item,colour\npin,red\n", False), ("x,y,z\npin,red,s\n", True)):
        (tmp_path / "2.csv").write_text(text)
        assert (len(load(tmp_path)), "2.csv" in capsys.readouterr().out) == (2, noted)


@BATCHES
@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("delimiter", ["\t", ","])
def test_rows_between_stray_quotes_are_reported(path, capsys, delimiter, end, batch_bytes):
    lines = ["n,item,left", "1,cog,9", '2,"Best nut,8', "3,bolt,7", "", '4,nail 2",6', "5,pin,5", ""]
    with pytest.raises(InputError, match="--quoting none") as caught:
        load(path, end.join(lines).replace(",", delimiter), batch_bytes=batch_bytes)
    assert caught.value.details["line"] == 3
    assert load(path, quoting="none")["n"].to_pylist() == [1, 2, 3, 4, 5]
    assert (load(path, quoting="double")["n"].to_pylist(), capsys.readouterr().out) == ([1, 2, 5], "")
    load(path, None, "n:int64 item:string left:int64", batch_bytes=batch_bytes)
    assert "line 3" in capsys.readouterr().out


@pytest.mark.parametrize(("value", "noted"), [("a,1\n2,b", True), ("a, b, c\nd", False), ("a,1\nb\n2,c", False)])
def test_quoted_lines_are_reported_only_if_all_look_like_rows(path, capsys, value, noted):
    assert load(path, f'n,text,m\n1,"{value}",2\n')["text"].to_pylist() == [value]
    assert ("--quoting" in capsys.readouterr().out) == noted


@pytest.mark.parametrize("title", ["", "Messages for March,,,,\n", "Messages for March,,,,\n,,,,\n"])
@pytest.mark.parametrize("long_row", [5, 38, 39, 40, 70, 96, 97, 98, 99, 110])
def test_one_long_row_does_not_make_the_rows_above_it_a_title(path, long_row, title):
    lines = [f"note,message number {n},,," for n in range(120)]
    lines[long_row] = "note,a message,that spilled,over three,more cells"
    table = load(path, title + "kind,message,,,\n" + "\n".join(lines) + "\n")
    assert (len(table), table.column_names[:2]) == (120, ["kind", "message"])
    assert table["column_5"][long_row].as_py() == "more cells"


def test_padded_title_is_skipped_above_rows_that_fill_few_columns(path):
    table = load(path, "March report,,,,\nitem,n,shelf,note,owner\n" + "".join(f"nut {n},{n},,,\n" for n in range(120)))
    assert (table.column_names[:2], table["n"].to_pylist()) == (["item", "n"], list(range(120)))


@pytest.mark.parametrize(
    ("title", "table"),
    [
        ("Customer list,\n,\n", "name,city\nAnn,Oslo\nBob,Rome\n"),
        ("Stock list,\nExported:,2026-03-01\n,\n", "item,count\nnut,3\nbolt,6\npin,9\ncog,12\n"),
        ("Guests,,,,\n", "guest,diet,table,partner,note\nAnn,,,,\nBob,vegan,,,\nCid,,,,\nDee,,,,\n"),
        ("Output by country,,,\n", "country,2021,2022,2023\nNorway,,,1.5\nItaly,,,3.5\nPeru,,,4.5\n"),
        ("Customer list,,2026-03-01\n", "name,team,city\nAnn,red,Oslo\nBob,blue,Rome\nCid,red,Bern\n"),
    ],
    ids=["two-text-columns", "label", "sparse", "years", "dated"],
)
def test_padded_title_that_could_be_the_header_needs_a_flag(path, title, table):
    expected = load(path, table, header_line=1)
    with pytest.raises(InputError) as caught:
        load(path, title + table)
    below_title, at_title = map(int, re.findall(r"--header-line (\d+)", str(caught.value)))
    assert load(path, header_line=below_title) == expected
    assert load(path, header_line=at_title).column_names[0] == title.partition(",")[0]


@pytest.mark.parametrize("rows", ["Ann,3\nBob,4\nCid,5\n", "Ann,\nBob,moved\nCid,\n", "Ann,\nBob,\nCid,\n"])
def test_header_may_name_only_its_first_column(path, rows):
    assert load(path, "name,\n" + rows)["name"].to_pylist() == ["Ann", "Bob", "Cid"]


def test_wider_summary_does_not_make_a_long_table_a_title(path):
    lines = [f"2026-01-{n % 28 + 1:02},{n},,," for n in range(70)]
    table = load(path, "\n".join(["day,amount,,,", *lines, ",,,,", "Summary,total,mean,min,max", "all,100,2,0,9\n"]))
    assert (len(table), table.column_names[:2]) == (72, ["day", "amount"])


@pytest.mark.parametrize("title", ["A line of a long preface,,\n", "# a comment,,\n"])
def test_advice_below_a_long_title_names_the_real_header(path, title):
    with pytest.raises(InputError) as caught:
        load(path, title * 45 + "item,shelf,n\nnut,a,1\nbolt,b,2\n")
    advised_line = int(re.search(r"--header-line (\d+)", str(caught.value))[1])
    assert load(path, header_line=advised_line)["n"].to_pylist() == [1, 2]
