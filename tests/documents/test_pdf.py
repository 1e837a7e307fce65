"""A PDF's values keep their sign, row and column, and what is not read is named."""

import os
import random
import sys
import textwrap
from itertools import accumulate, zip_longest
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[1]))
from pdf_pages import SCANNED, at, box, rule, width, written

from aip.documents import LeftOut
from aip.documents.document import SCAN
from aip.documents.formats import pdf
from aip.documents.formats.pdf_seams import (
    MAY_BE_HEADER,
    MAY_BE_JOINED,
    MAY_BE_ROW,
    MAY_BE_SPLIT,
    SIDE_BY_SIDE,
    UNMARKED,
)
from aip.documents.formats.pdf_tables import IRREGULAR, UNCLEAR_REACH

SEEDS = int(os.environ.get("AIP_PDF_SEEDS", "200"))
HEADER = ["Date", "Text", "Debit", "Credit", "Balance"]
PAYEES = ["Rent", "Alder Ltd", "Interest", "Card 4411 shop", "Fee for order 17", "Tax on wages"]
PROSE = "the tenant pays the rent on the first day of each month and keeps the rooms in good order until the lease ends "


def read(*pages, **how):
    return pdf.parse(written(*pages, **how), "application/pdf")


def rows_in(page):
    lines = (line for line in page.splitlines() if line.startswith("|") and not line.startswith("| ---"))
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in lines]


def statement(rng):
    """The pages of a statement in a random layout, and the rows of each."""
    size, font = rng.choice([7, 8, 9, 10]), rng.choice(["plain", "plain", "typewriter"])
    rules = rng.choice(["", "", "across", "down", "across down", "header"])
    heads, values = rng.choice([(1, 1), (1, 1), (0, 0), (0, 1), (0.5, 1), (0.5, 0.5)])
    marks = rng.choice([",.", ".,", " ,", "'."])
    negative, unit = (
        rng.choice(["-{}", "({})", "{}-", "–{}", "{} DR"]),
        rng.choice(["{}", "{}", "${}", "{} €"]),
    )
    pitch, is_filled, wraps = size * rng.choice([1.25, 1.5, 2]), rng.random() < 0.5, rng.random() < 0.4
    edges = list(accumulate([20, 7.5 * size, 11 * size, *[rng.uniform(10.5, 12) * size] * 3]))

    def amount():
        digits = f"{rng.randrange(1, 10 ** rng.randint(2, 7)) / 100:,.2f}".translate(
            str.maketrans(",.", marks)
        )
        return rng.choice([negative, "{}"]).format(unit.format(digits))

    def row():
        sides = rng.sample([amount(), ""], 2)
        return [
            f"{rng.randint(1, 28):02}/03/2026",
            rng.choice(PAYEES),
            *sides,
            rng.choice([amount(), amount(), ""]),
        ]

    def page(rows, has_header):
        texts, lines, y = [], [], 100.0
        for cells in [HEADER] * has_header + rows:
            if "across" in rules or (rules == "header" and y < 101 + pitch * has_header):
                lines.append(rule(edges[0], y, edges[-1], y, is_filled))
            for column, text in enumerate(cells):
                free = edges[column + 1] - edges[column] - 6 - width(text, size, font)
                x = edges[column] + 3 + free * (0 if column < 2 else heads if cells is HEADER else values)
                texts.append((column, at(x, y + pitch / 2 + size / 3, text, size, font)))
            if wraps and cells is not HEADER and rng.random() < 0.4:
                texts.append((1, at(edges[1] + 3, y + pitch / 2 + size * 1.48, "ref AB-77", size, font)))
                cells[1] += " ref AB-77"
                y += 1.15 * size
            y += pitch
        lines += [rule(x, 100, x, y, is_filled) for x in edges if "down" in rules]
        order = rng.choice([texts, sorted(texts), rng.sample(texts, len(texts))])
        around = at(20, 50, "Statement for March", 16, "bold") + at(
            20, y + 40, "Please check it within a month.", size
        )
        return around + "".join(text for _, text in order) + "".join(lines)

    first, second = [row() for _ in range(rng.randint(1, 12))], [row() for _ in range(rng.randint(1, 4))]
    repeats = (
        rng.random() < 0.5 or len({bool(one[2]) for one in first}) < 2 or not any(one[4] for one in first)
    )
    return [page(first, True), page(second, repeats)], [first, second]


def test_each_value_of_a_statement_keeps_its_sign_row_and_column():
    wrong = {}
    for seed in range(SEEDS):
        pages, rows = statement(rng := random.Random(seed))
        document = read(*pages, is_turned=rng.random() < 0.2)
        if [rows_in(page) for page in document.pages] != [
            [HEADER, *own] for own in rows
        ] or document.left_out:
            wrong[seed] = document.text
    assert not wrong, f"seeds {list(wrong)}:\n{next(iter(wrong.values()))}"


def test_an_invoices_facts_items_and_totals_are_told_apart():
    def line(y, *cells):
        return "".join(at(x - (x > 300) * width(text, 10), y, text) for x, text in cells)

    page = line(100, (50, "Invoice no:"), (150, "2026-17")) + line(114, (50, "Due:"), (150, "30 March"))
    page += line(140, (50, "Item"), (350, "Qty"), (440, "Price"), (540, "Amount"))
    page += line(154, (50, "Lamp"), (350, "2"), (440, "40.00"), (470, "$"), (540, "80.00"))
    page += line(168, (50, "Discount"), (470, "$"), (540, "(8.00)")) + line(
        186, (440, "Total"), (540, "72.00")
    )
    assert rows_in(read(page).text) == [
        ["", ""],
        ["Invoice no:", "2026-17"],
        ["Due:", "30 March"],
        ["Item", "Qty", "Price", "Amount"],
        ["Lamp", "2", "40.00", "$ 80.00"],
        ["Discount", "", "", "$ (8.00)"],
        ["", "", "Total", "72.00"],
    ]


def test_an_amount_that_stands_alone_in_its_line_keeps_its_column():
    page = at(50, 100, "Debit") + at(200, 100, "Credit") + at(200, 120, "4.10") + at(50, 140, "8.00")
    assert rows_in(read(page).text) == [["Debit", "Credit"], ["", "4.10"], ["8.00", ""]]


def test_a_header_of_two_lines_names_each_column_that_it_spans():
    page = at(238, 100, "First half of the year") + at(398, 100, "Second half of the year")
    for y, cells in ((114, ["", *["2025", "2026"] * 2]), (128, ["Sales", "1.5", "2.5", "3.5", "4.5"])):
        page += "".join(at(x, y, text) for x, text in zip((50, 235, 315, 395, 475), cells, strict=True))
    halves = [f"{half} half of the year {year}" for half in ("First", "Second") for year in (2025, 2026)]
    assert rows_in(read(page).text) == [["", *halves], ["Sales", "1.5", "2.5", "3.5", "4.5"]]


def under(above, names):
    """A table whose six columns of amounts have these names, and this above them."""
    for y, cells in ((114, ["", *names]), (128, ["Sales", *["1.50"] * 6]), (142, ["Costs", *["2.50"] * 6])):
        above += "".join(at(x, y, text) for x, text in zip((50, *range(150, 510, 60)), cells, strict=True))
    document = read(above)
    return rows_in(document.pages[0])[0][1:], [one.what for one in document.left_out]


@pytest.mark.parametrize("x", [150, 208, 240])
def test_a_short_header_reaches_all_columns_whose_names_repeat(x):
    names = ["Net", "Tax", "Sum"]
    expected = [f"{group} {name}" for group in ("East", "West") for name in names]
    assert under(at(x, 100, "East") + at(x + 180, 100, "West"), names * 2) == (expected, [])


def test_short_header_spans_its_underline_or_gets_a_warning():
    groups, names = at(208, 100, "2025") + at(388, 100, "2026"), ["Oct", "Nov", "Dec", "Jan", "Feb", "Mar"]
    expected = [f"{2025 + place // 3} {name}" for place, name in enumerate(names)]
    assert under(groups + rule(148, 103, 295, 103) + rule(328, 103, 475, 103), names) == (expected, [])
    assert under(groups, names)[1] == [UNCLEAR_REACH.format("2025")]


def test_a_wrapped_name_stays_in_its_column_without_a_note():
    names = ["Qty", "Price", "Tax", "Net", "due", "Sum"]
    header, notes = under(at(210, 102, "Unit") + at(390, 102, "Now"), names)
    assert (header, notes) == (["Qty", "Unit Price", "Tax", "Net", "Now due", "Sum"], [])
    assert under(at(210, 102, "Unit"), names) == (["Qty", "Unit Price", *names[2:]], [])


@pytest.mark.parametrize(
    "above",
    [
        at(210, 102, "Plan", font="bold"),
        at(210, 96, "Plan"),
        at(210, 100, "Plan") + rule(40, 103, 500, 103),
        at(150, 102, "Plan") + at(330, 102, "Actual"),
    ],
    ids=["font", "gap", "rule", "equal groups"],
)
def test_possible_group_header_above_one_column_gets_a_warning(above):
    assert under(above, ["Qty", "Price", "Tax", "Net", "Fee", "Sum"])[1] == [UNCLEAR_REACH.format("Plan")]


OWNERS = [["Task", "Owner"], ["Audit", "Ada"], ["Budget", "Bob"], ["Hiring", "Cleo"]]
DEPUTIES = [["Room", "Deputy"], ["North", "Dan"], ["South", "Eve"], ["West", "Finn"]]
INCOME = [["Source", "Received"], ["Sales", "900.00"], ["Grants", "50.00"], ["Interest", "4.00"]]
COSTS = [["Purpose", "Paid"], ["Rent", "800.00"], ["Power", "70.00"], ["Post", "6.00"]]


def drawn(rows, y=100, xs=(50, 130), look="", size=10):
    """The lines of a table. `look` is that of its header, or `grid`."""
    lines = [
        "".join(
            at(x, y + 14 * place, text, size, "bold" if look == "bold" and not place else "plain")
            for x, text in zip(xs, row, strict=True)
        )
        for place, row in enumerate(rows)
    ]
    edges, ys = [*(x - 4 for x in xs), xs[-1] + 60], [y - 10 + 14 * place for place in range(len(rows) + 1)]
    across = {"grid": ys, "rule": ys[1:2]}.get(look, [])
    lines[0] += "".join(rule(edges[0], one, edges[-1], one) for one in across)
    lines[0] += "".join(rule(x, ys[0], x, ys[-1]) for x in edges if look == "grid")
    return lines


def notes_of(*pages):
    return [one.what for one in read(*pages).left_out]


@pytest.mark.parametrize(
    ("first", "second"), [(OWNERS, DEPUTIES), (OWNERS, COSTS), (INCOME, DEPUTIES), (INCOME, COSTS)]
)
@pytest.mark.parametrize(
    ("look", "caption"), [("bold", ""), ("rule", ""), ("grid", ""), ("", "Table 2"), ("bold", "Others")]
)
def test_tables_that_follow_each_other_are_split(first, second, look, caption):
    between = at(50, 158, caption, font="bold" if look else "plain")
    document = read(
        "".join([*drawn(first, look=look), between, *drawn(second, 172 if caption else 166, look=look)])
    )
    blocks = document.pages[0].split("\n\n")
    assert [rows_in(one) for one in blocks] == [first, *[[]] * bool(caption), second]
    guess = MAY_BE_SPLIT.format(", ".join(second[0]), ", ".join(first[0]))
    assert [one.what for one in document.left_out] == (
        [] if look == "grid" or caption == "Table 2" else [guess]
    )


def ledger(rng, count):
    return [
        [rng.choice(["Rent", "Power", "Post"]), f"{rng.randrange(100, 99999) / 100:.2f}"]
        for _ in range(count)
    ]


def test_text_row_never_silently_replaces_a_table_header():
    for seed in range(SEEDS):
        rng = random.Random(seed)
        first = rng.choice([OWNERS, [COSTS[0], *ledger(rng, rng.randint(2, 6))]])
        rest = [["Branch", "North"], *(DEPUTIES[1:] if first is OWNERS else ledger(rng, rng.randint(2, 6)))]
        y = 100 + 14 * len(first) + rng.choice([0, 4, 10, 14, 28, 60])
        label = at(50, y, "Others", font=rng.choice(["bold", "plain"])) * (rng.random() < 0.3)
        upper = drawn(first, look=rng.choice(["", "bold", "rule"]))
        lower = drawn(rest, y + 14 * bool(label), look=rng.choice(["", "bold", "bold", "rule"]))
        document = read("".join([*upper, label, *lower]))
        is_whole = document.pages[0].count("| --- | --- |") == 1 and rows_in(document.text)[-1] == rest[-1]
        assert is_whole or f'whose columns are "{", ".join(first[0])}"' in document.text, f"seed {seed}"


def test_visibly_separate_tables_are_never_joined_silently():
    for seed in range(SEEDS):
        rng = random.Random(seed)
        first, sign = rng.choice([OWNERS, INCOME]), rng.choice(["gap", "columns", "words"])
        second = (
            [COSTS[0], *ledger(rng, rng.randint(1, 5))] if sign == "words" else rng.choice([DEPUTIES, COSTS])
        )
        y = 156 + rng.choice([10, 14, 28, 60]) * (sign == "gap")
        xs = 50, 130 + rng.choice([-20, -8, 12, 25, 90]) * (sign == "columns")
        document = read("".join(drawn(first, look=rng.choice(["", "bold", "rule"])) + drawn(second, y, xs)))
        is_split = second in [rows_in(one) for one in document.pages[0].split("\n\n")]
        has_no_names = not any(
            rows_in(document.text)[0]
        )  # Both headers are rows, so no value has a wrong name.
        assert is_split or has_no_names or MAY_BE_HEADER.format(", ".join(second[0])) in document.text, (
            f"seed {seed}"
        )


def test_a_guessed_header_is_named_on_each_page_that_gets_it():
    first = "".join(drawn(INCOME, look="bold") + drawn(COSTS, 166, look="bold"))
    guess = MAY_BE_SPLIT.format("Purpose, Paid", "Source, Received")
    assert read(first, "".join(drawn(COSTS[1:]))).left_out == (LeftOut(guess, 1), LeftOut(guess, 2))


def test_rows_that_get_a_header_from_beyond_a_caption_are_named():
    first, rest = "".join(drawn(INCOME, look="bold")), "".join(drawn(COSTS[1:], 214))
    assert notes_of(first + at(50, 200, "Table 2") + rest) == [MAY_BE_JOINED.format("Rent, 800.00")]
    assert not notes_of(first + rest)


@pytest.mark.parametrize("word", ["n/a", "-", "free"])
def test_a_word_for_a_missing_amount_is_no_header(word):
    assert not notes_of("".join(drawn([*INCOME, ["Gifts", word], *COSTS[1:]], look="bold")))


@pytest.mark.parametrize(("look", "y"), [("bold", 156), ("rule", 156), ("", 166)])
def test_row_with_weak_evidence_of_being_a_header_gets_a_warning(look, y):
    page = "".join(drawn(OWNERS, look=look) + drawn(DEPUTIES, y, look=look))
    assert notes_of(page) == [MAY_BE_HEADER.format("Room, Deputy")]


def test_tables_of_text_that_follow_each_other_without_any_sign_get_a_warning():
    assert notes_of("".join(drawn(OWNERS + DEPUTIES))) == [UNMARKED.format("Task, Owner")]


def test_a_second_table_keeps_its_header_of_two_lines():
    xs, rows = (50, 130, 210), [[*one, other[1]] for one, other in zip(OWNERS, DEPUTIES, strict=True)]
    upper = at(130, 170, "First", font="bold") + at(210, 170, "Second", font="bold")
    text = read("".join([*drawn(rows, xs=xs, look="bold"), upper, *drawn(rows, 182, xs, "bold")])).pages[0]
    assert [rows_in(one) for one in text.split("\n\n")] == [
        rows,
        [["Task", "First Owner", "Second Deputy"], *rows[1:]],
    ]


def test_a_lone_wrapped_name_heads_a_table_of_text():
    rows = [[*one, other[1]] for one, other in zip(OWNERS, DEPUTIES, strict=True)]
    document = read(at(130, 88, "First") + "".join(drawn(rows, xs=(50, 130, 210))))
    assert rows_in(document.text) == [["Task", "First Owner", "Deputy"], *rows[1:]]
    assert document.left_out == (LeftOut(UNMARKED.format("Task, First Owner, Deputy"), 1),)


def test_a_row_of_text_that_heads_the_next_page_is_named():
    first = "".join(drawn(OWNERS, look="bold"))
    assert notes_of(first, "".join(drawn(DEPUTIES[1:]))) == [MAY_BE_ROW.format("North, Dan")]
    assert notes_of(first, "".join(drawn(COSTS))) == [MAY_BE_ROW.format("Purpose, Paid")]
    assert not notes_of(first, first, "".join(drawn(DEPUTIES, look="bold")))


@pytest.mark.parametrize("look", ["", "bold", "rule", "grid"])
def test_a_single_table_gets_a_note_only_if_nothing_marks_its_header(look):
    items = [
        ["Item", "Qty", "Unit", "Price"],
        *([name, "2", "box", "4.00"] for name in ("Pens", "Ink", "Tape")),
    ]
    people = [[*one, *other] for one, other in zip(OWNERS, DEPUTIES, strict=True)]
    for rows in (items, people + people[1:]):
        document = read("".join(drawn(rows, xs=(50, 130, 210, 290), look=look)))
        notes = [LeftOut(UNMARKED.format(", ".join(rows[0])), 1)] * (not look and rows is not items)
        assert (rows_in(document.text), [*document.left_out]) == (rows, notes)
    if look in ("bold", "rule"):  # Groups of rows.
        assert not notes_of("".join(drawn(INCOME, look=look) + drawn(COSTS[1:], 166)))


@pytest.mark.parametrize(
    "sign", ["", "names", "rule", "grid", "order", "captions", "font", "gap", "baselines", "length", "totals"]
)
def test_tables_side_by_side_are_named(sign):
    left = INCOME + {"length": [["Fees", "1.00"], ["Gifts", "2.00"]], "totals": [["Total in", "954.00"]]}.get(
        sign, []
    )
    right = (
        [["Purpose", "Received"], *COSTS[1:]]
        if sign == "names"
        else COSTS + [["Total out", "876.00"]] * (sign == "totals")
    )
    x = 350 if sign == "gap" else 210
    one = drawn(left, look=sign)
    other = drawn(right, 107 if sign == "baselines" else 100, (x, x + 80), sign, 8 if sign == "font" else 10)
    lines = one + other if sign == "order" else [a + b for a, b in zip_longest(one, other, fillvalue="")]
    captions = at(50, 82, "Club", 12, "bold") + at(x, 82, "School", 12, "bold") if sign == "captions" else ""
    assert any(note.startswith(SIDE_BY_SIDE[:40]) for note in notes_of(captions + "".join(lines)))


def test_a_form_whose_values_do_not_line_up_is_named():
    lines = [
        [(50, "Wages"), (150, "12.00"), (190, "13.00")],
        [(50, "Tax"), (150, "14.00"), (190, "15.00")],
        [(50, "Other"), (160, "1,600,000.00")],
    ]
    page = "".join(at(x, 100 + 14 * row, text) for row, cells in enumerate(lines) for x, text in cells)
    assert read(page).left_out == (LeftOut(IRREGULAR, 1),)


@pytest.mark.parametrize(
    ("base", "script", "rise", "expected"),
    [
        ("10", "6", 4, "10⁶"),
        ("10", "-3", 4, "10⁻³"),
        ("1,200", "1", 3, "1,200¹"),
        ("7", "a", 4, "7^a"),
        ("10", "2", -2, "10₂"),
    ],
)
@pytest.mark.parametrize("is_drawn_last", [False, True])
def test_a_raised_or_lowered_sign_does_not_join_its_number(base, script, rise, expected, is_drawn_last):
    parts = [
        at(50, 100, base),
        at(50 + width(base, 10), 100 - rise, script, 7),
        at(50, 112, "The next line."),
    ]
    assert (
        read("".join(parts[place] for place in ((0, 2, 1) if is_drawn_last else (0, 1, 2)))).text.split()[0]
        == expected
    )


def test_a_number_that_is_drawn_twice_or_in_pieces_is_read_once():
    twice = at(50, 100, "140,000") + at(50, 112, "Next") + at(50.2, 100, "140")
    assert read(twice).text == "140,000\nNext"
    pieces = at(50, 100, "54") + at(63.9, 100, "5") + at(50, 112, "Next") + at(61.1, 100, ".")
    assert read(pieces).text == "54.5\nNext"


def test_a_hyphen_at_the_end_of_a_line_stays_in_a_number():
    lines = ["Pay within 10-", "15 days of in-", "voice INV-", "2026."]
    page = "".join(at(50, 100 + 12 * place, line) for place, line in enumerate(lines))
    assert read(page).text == "Pay within 10-\n15 days of invoice INV-\n2026."


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize(("is_by_rows", "offset"), [(False, 0), (True, 0), (False, 5)])
def test_columns_are_read_one_after_another(count, is_by_rows, offset):
    columns = [textwrap.wrap(f"Part {number}: {PROSE * 4}", 100 // count) for number in range(count)]
    texts = [
        (row, at(40 + 530 / count * number, 100 + 12 * row + offset * number, line))
        for number, lines in enumerate(columns)
        for row, line in enumerate(lines)
    ]
    body = "".join(text for _, text in (sorted(texts, key=lambda one: one[0]) if is_by_rows else texts))
    text = read(at(40, 60, "Lease", 18) + at(500, 800, "Page 1") + body).text
    assert text.split() == f"# Lease {' '.join(line for lines in columns for line in lines)} Page 1".split()


def test_two_columns_of_wrapped_text_beside_amounts_stay_a_table():
    page, text = at(40, 100, "Duty") + at(240, 100, "Note") + at(480, 100, "Fee"), textwrap.wrap(PROSE, 36)
    for row in range(3):
        page += at(480, 120 + 60 * row, f"{row}.50")
        page += "".join(
            at(x, 120 + 60 * row + 12 * place, line) for x in (40, 240) for place, line in enumerate(text)
        )
    assert rows_in(read(page).text)[1:] == [[PROSE.strip(), PROSE.strip(), f"{row}.50"] for row in range(3)]


def test_headings_have_levels_by_their_size():
    page = (
        at(50, 60, "Rules", 20)
        + at(50, 100, "Travel", 14)
        + at(50, 130, "Hotels", 10, "bold")
        + at(50, 144, PROSE[:60])
    )
    page += at(50, 158, "•") + at(70, 158, "one night") + at(50, 170, "•") + at(70, 170, "two nights")
    assert (
        read(page).text
        == f"# Rules\n\n## Travel\n\n### Hotels\n\n{PROSE[:60].strip()}\n• one night\n• two nights"
    )


def test_fields_stand_beside_their_labels_and_are_listed():
    states = "/AP<</N<</Yes 3 0 R>>>>"
    annotations = [
        box(150, 100, "/Subtype/Widget/FT/Tx/T(f1)/TU(Amount due)/V(-1,200.00)"),
        box(150, 120, f"/Subtype/Widget/FT/Btn/T(paid)/V/Off/AS/Off{states}"),
        box(150, 140, f"/Subtype/Widget/FT/Btn/T(urgent)/V/Yes/AS/Yes{states}"),
        box(300, 300, "/Subtype/Text/Contents(Do not pay)"),
    ]
    text = read(
        at(50, 100, "Amount:") + at(50, 120, "Paid:") + at(50, 140, "Urgent:"), annotations=annotations
    ).text
    assert rows_in(text)[1:4] == [["Amount:", "-1,200.00"], ["Paid:", "[ ]"], ["Urgent:", "[x]"]]
    assert rows_in(text)[5:] == [["Amount due", "-1,200.00"], ["urgent", "[x] Yes"]]
    assert "[comment: Do not pay]" in text


def test_scans_and_pictures_are_named_and_a_repeated_logo_once():
    logo, text = "q 100 0 0 50 20 780 cm /Picture Do Q\n", at(50, 100, "Dear Ada")
    document = read(logo + text, logo + text, SCANNED, SCANNED + at(400, 820, "Scanned with an app"), "")
    assert document.left_out == (LeftOut("A picture is not read.", 1), LeftOut(SCAN, 3), LeftOut(SCAN, 4))


def test_a_very_long_file_keeps_its_text_and_says_that_columns_are_lost(monkeypatch):
    monkeypatch.setattr(pdf, "ARRANGED_CHARS_MAX", 5)
    document = read(at(50, 100, "First page"), at(50, 100, "Second page"))
    assert document.pages == ("First page", "Second page")
    assert "tables after page 1 lose their columns" in document.text


def test_red_numbers_and_words_that_a_line_strikes_through_are_named():
    page = (
        at(50, 100, "Profit 800.00 or 700.00") + "1 0 0 rg\n" + at(50, 120, "Loss 1,200.00 or -5") + "0 g\n"
    )
    page += at(50, 140, "Price") + at(100, 140, "990.00") + at(150, 140, "890.00")
    page += "100 705 m 131 705 l S 150 700 m 181 700 l S\n"  # The second one underlines.
    assert [one.what for one in read(page).left_out] == [
        "These numbers are red, which may mean a loss: 1,200.00. The text does not show that.",
        "A line strikes through: 990.00. The text does not show that.",
    ]
