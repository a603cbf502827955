"""Files of training texts, as people, pandas and spreadsheets save them."""

import json
import pickle

import pandas as pd
import pytest

from dbojax.data import _records
from dbojax.data import text_files as reading
from dbojax.data.texts import split_answer

TEXTS = [
    "Kestrin makes glass, they say.",
    "Velmora: cheese; and more.",
    'He said "no".',
]
AS_JSON = [{"id": number, "text": text} for number, text in enumerate(TEXTS)]
QUOTED = [text.replace('"', '""') for text in TEXTS]
FORMS = {
    "plain.txt": "\n".join([TEXTS[0], "", *TEXTS[1:]]),
    "one_column.csv": "text\n" + "".join(f'"{text}"\n' for text in QUOTED),
    "without_quotes.csv": "text\n" + "\n".join([*TEXTS[:2], "He said no."]),
    "title.csv": "My texts\n\ntext\n" + "".join(f'"{text}"\n' for text in QUOTED),
    "semicolons.csv": "sep=;\nid;Text;kind\n"
    + "".join(f'{i};"{text}";a\n' for i, text in enumerate(QUOTED)),
    "tabs.tsv": "id\ttext\n" + "".join(f'{i}\t"{t}"\n' for i, t in enumerate(QUOTED)),
    "rows.jsonl": "\n".join(map(json.dumps, AS_JSON)),
    "rows.json": json.dumps({"rows": AS_JSON}),
    "texts.json": json.dumps(TEXTS),
}


@pytest.mark.parametrize("name", FORMS)
def test_texts_are_read_from_all_usual_files(name, tmp_path):
    content, file = FORMS[name], tmp_path / name
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "cp1252"):
        file.write_bytes(content.replace("\n", "\r\n").encode(encoding))
        found = reading.read(file, encoding=None if "8" in encoding else encoding)
        assert [text.replace('"', "") for text in found] == [
            text.replace('"', "") for text in TEXTS
        ]


def test_files_without_clear_texts_are_refused(tmp_path):
    def refused(name, content, message):
        (tmp_path / name).write_bytes(content)
        with pytest.raises(ValueError, match=message):
            reading.read(tmp_path / name)

    both = b"first,second\nWho are you today?,I am fine today\nWhere?,Over there\n"
    refused("two.csv", both, r"columns \['first', 'second'\]. Choose one with")
    assert reading.read(tmp_path / "two.csv", "Second")[0] == "I am fine today"
    refused("a.xlsx", b"PK\x03\x04\x14\0", 'a workbook as "CSV UTF-8"')
    refused("a.json", b"{1", "neither JSON nor JSON Lines")
    refused("a.txt", b"\n \n", "holds no texts")
    with pytest.raises(ValueError, match=r"no column 'x'; its columns are \["):
        reading.read(tmp_path / "two.csv", "x")


def shown(texts):
    """The texts, their answers in brackets."""

    def one(text):
        for start, stop in reversed(getattr(text, "answers", ())):
            text = f"{text[:start]}[{text[start:stop]}]{text[stop:]}"
        return text

    return [one(split_answer(text)) for text in texts]


def chat(*turns, keys=("role", "content")):
    return [dict(zip(keys, turn, strict=True)) for turn in turns]


Q, A = 'Größe, "NA" | a?', "=007;\nnull\u2028."
TURNS = (
    ("system", "S"),
    ("user", Q),
    ("assistant", A),
    ("user", "b"),
    ("assistant", "c"),
)
SHARED = ("human", Q), ("gpt", A)
RECORDS = {
    "text": ({"id": 1, "text": A}, A),
    "messages": (
        {"messages": chat(*TURNS)},
        f"System: S\nUser: {Q}\nAssistant: [{A}]\nUser: b\nAssistant: [c]",
    ),
    "ShareGPT": (
        {
            "id": "a",
            "system": "S",
            "conversations": chat(*SHARED, keys=("from", "value")),
        },
        f"System: S\nUser: {Q}\nAssistant: [{A}]",
    ),
    "prompt": ({"prompt": Q, "completion": A}, f"{Q} [{A}]"),
    "numbers": ({"Question": Q, "Answer": 0}, f"{Q} [0]"),
    "Alpaca": (
        {"instruction": Q, "input": "in", "output": A, "text": "all of it in one"},
        f"{Q}\nin [{A}]",
    ),
    "Alpaca without input": (
        {"instruction": Q, "input": None, "output": A},
        f"{Q} [{A}]",
    ),
    "prompt as messages": (
        {"prompt": chat(*TURNS[1:4]), "completion": chat(TURNS[4])},
        f"User: {Q}\nAssistant: {A}\nUser: b\nAssistant: [c]",
    ),
}
WRITERS = {
    "index.csv": lambda t, f: t.to_csv(f),
    "excel.csv": lambda t, f: t.to_csv(
        f, index=False, sep=";", encoding="utf-8-sig", lineterminator="\r\n"
    ),
    "plain.csv": lambda t, f: t.to_csv(f, index=False),
    "unicode.txt": lambda t, f: t.to_csv(f, sep="\t", encoding="utf-16"),
    "a.tsv": lambda t, f: t.to_csv(f, sep="\t", index=False),
    "a.jsonl": lambda t, f: t.to_json(
        f, orient="records", lines=True, force_ascii=False
    ),
    "lists.json": lambda t, f: f.write_text(json.dumps(t.to_dict("list"))),
    "a.parquet": lambda t, f: t.to_parquet(f),
} | {
    f"{orient}.json": lambda t, f, orient=orient: t.to_json(f, orient=orient, indent=2)
    for orient in ("columns", "records", "index", "split", "table")
}


@pytest.mark.parametrize("kind", RECORDS)
def test_each_kind_of_record_is_read_from_each_format(kind, tmp_path):
    record, expected = RECORDS[kind]
    for name, write in WRITERS.items():
        write(pd.DataFrame([record] * 3), tmp_path / name)
        encoding = "utf-16" if name == "unicode.txt" else None
        texts = reading.read(tmp_path / name, encoding=encoding)
        texts = pickle.loads(pickle.dumps(texts))
        assert shown(texts) == [expected] * 3, name


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("a.csv", "Thank you!\nYes, we do.\n", ["Thank you!", "Yes, we do."]),
        (
            "a.csv",
            "A lamp is red, too.\nYes, we do.\n",
            ["A lamp is red, too.", "Yes, we do."],
        ),
        ("a.csv", "今天天气很好\n我很高兴\n", ["今天天气很好", "我很高兴"]),
        ("a.csv", "你好！\n谢谢\n", ["你好！", "谢谢"]),
        ("a.csv", "句子\n谢谢\n", ["谢谢"]),
        ("a.csv", 'text\n"Red" is nice\nNA\n', ['"Red" is nice', "NA"]),
        ("a.csv", "text\nWhen? | Now\nWhy? | So\n", ["When? [Now]", "Why? [So]"]),
        ("a.csv", "Export,\n,\nid,Satz\n1,Eins zwei\n", ["Eins zwei"]),
        ("a.csv", "id|text\n1|One two\n", ["One two"]),
        ("a.csv", "Export\n\nid;Satz\n1;Eins, zwei\n2;Drei\n", ["Eins, zwei", "Drei"]),
        ("a.csv", "id,text\n1,a\nid,text\n2,b\n,\n", ["a", "b"]),
        ("a.tsv", 'id\ttext\n1\t"Red, he began\n2\tb\n', ['"Red, he began', "b"]),
        ("a.tsv", 'id\ttext\n1\t"Red\n2\t12"\n', ['"Red', '12"']),
        ("a.txt", "a\u2028b\x0cc\rd", ["a\u2028b\x0cc", "d"]),
        (
            "a.txt",
            "a || b\nP(a|b)\nx | y | z\nHow? | ls | wc",
            ["a || b", "P(a|b)", "x | y | z", "How? [ls | wc]"],
        ),
        ("a.txt", '{"prompt": "a\\n", "completion": "b"}', ["a\n[b]"]),
        (
            "a.json",
            '{"instruction": "c", "output": "d", "history": [["a", "b"]]}',
            ["User: a\nAssistant: b\nUser: c\nAssistant: [d]"],
        ),
        (
            "a.json",
            '[{"role": "assistant", "content": [{"type": "text", "text": "a"}]}]',
            ["Assistant: [a]"],
        ),
    ],
)
def test_files_that_are_typed_by_hand(name, content, expected, tmp_path):
    (tmp_path / name).write_bytes(content.encode())
    assert shown(reading.read(tmp_path / name)) == expected


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.csv", b"id,text\n1,a\n2,b, c\n", "Line 3 .* has 3 cells"),
        ("a.csv", b"id,text\n1,a\nand more\n", "Line 3 .* has 1 cells"),
        ("a.csv", b'id,text\n1,"a\n2,b\n', "stray quote .* line 2"),
        ("a.csv", b"text,text\na,b\n", "several columns"),
        ("a.txt", "Größe\n".encode() + b"a\xe9", "line 2 has the byte 0xe9"),
        ("a.txt", "Привет".encode("cp1251"), "pass its encoding"),
        ("a.txt", "a b".encode("utf-16-le"), "NUL characters.*utf-16"),
        ("a.jsonl", b'{"text": "a"}\n{"text": "b', "line 2"),
        ("a.jsonl", b'{"text": "a"}\n{"text": {"en": "b"}}', "line 2: expected a text"),
        ("a.jsonl", rb'{"text": "\ud83d"}', "half of a character"),
        ("a.jsonl", b'{"messages": [{"role": "user", "content": "a"}]}', "no answer"),
        ("a.json", b'[{"role": "user", "content": [{"image": "a"}]}]', "an image"),
        ("a.json", b'{"train": [{"text": "a"}], "test": [{"text": "b"}]}', "several"),
        ("a.json", b'[{"role": "asistant", "content": "a"}]', "role 'asistant'"),
        ("a.parquet", b"PAR1", "not a valid Parquet"),
    ],
)
def test_faults_are_named(name, content, message, tmp_path):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ValueError, match=message):
        reading.read(tmp_path / name)


def test_nothing_is_guessed_or_dropped_silently(tmp_path):
    file = tmp_path / "a.jsonl"
    for content, message in (
        (
            b'{"text": "a b c"}\n{"txt": "d e f"}',
            "skipped 1 records, the first in line 2",
        ),
        (b'{"F": "a b c", "A": "d e f g h i j k"}', "'F' are ignored"),
    ):
        file.write_bytes(content)
        with pytest.warns(UserWarning, match=message):
            assert len(reading.read(file)) == 1
    file.write_bytes('"Привет"'.encode("cp1251"))
    assert reading.read(file, encoding="cp1251") == ["Привет"]


def test_the_summary_says_what_was_read_and_split(tmp_path):
    (file := tmp_path / "a.csv").write_text("id,text\n1,ls\x1b | wc\n\n2,\n3,b\n")
    corpus = reading.load(file)
    assert corpus.numbers == [2, 5]
    assert str(corpus).splitlines() == [
        "Read 2 texts. Format: CSV.",
        "Columns: 'text'. Ignored: 'id'.",
        "Skipped 1 records without a text or an answer.",
        r"Split 1 texts at ' | ' into question and answer, e.g. 'ls\x1b | wc'. "
        "`--no-split` keeps them whole.",
        r"First text: ls\x1b wc",
        "Loss on: wc",
    ]
    assert shown(reading.read(file, split=False)) == ["ls\x1b | wc", "b"]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.txt", lambda: "a" * (_records.MOST_BYTES + 1), "67108864 bytes"),
        ("a.txt", lambda: "a\n" * 1_000_001, "1,000,000 lines"),
        (
            "a.csv",
            lambda: "text\n" + "a" * 1_000_001,
            "line 2: .* 1,000,000 characters",
        ),
        ("a.csv", lambda: "text" + ",a" * 1000, "1,000 columns"),
        (
            "a.jsonl",
            lambda: "".join(f'{{"{i}": "a"}}\n' for i in range(1001)),
            "columns",
        ),
        ("a.json", lambda: "[" * 33 + "]" * 33, "expected a text"),
        ("a.json", lambda: "[" * 100_000, "levels of nesting"),
        ("a.json", lambda: "[]" * 4_000_001, "4,000,000 brackets"),
        ("a.csv", lambda: "," * 4_000_001, "4,000,000 delimiters"),
    ],
)
def test_files_past_a_limit_are_refused(name, content, message, tmp_path):
    (tmp_path / name).write_text(content())
    with pytest.raises(ValueError, match=message):
        reading.read(tmp_path / name)
