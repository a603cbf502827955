"""Tables from the field: no header, odd categories, gaps, dates, and test files."""

import tracemalloc

import numpy as np
import pytest

from dbojax import data


@pytest.fixture
def read(tmp_path):
    def read(text, test=None, **options):
        (tmp_path / "train").write_text(text, "utf-8")
        if test is not None:
            (tmp_path / "test").write_text(test, "utf-8")
        return data.read(tmp_path / "train", test=test and tmp_path / "test", **options)

    return read


def table(**columns):
    rows = zip(*columns.values(), strict=True)
    return "\n".join(";".join(map(str, row)) for row in [columns, *rows])


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("1,0.5,7\n1,1.5,8\n2,2.5,9\n2,3.5,6\n", 1),
        ("0.5,7,a\n1.5,8,a\n2.5,9,b\n3.5,6,b\n", "-1"),
        ("|note\n 0.5  a 7\n 1.5  a 8\n 2.5  b 9\n 3.5  b 6\n", 2),
        ("0,5;7;a\n1,5;8;a\n2,5;9;b\n3,5;6;b\n", 3),
        ("x,y,z\n0.5,7,a\n1.5,8,a\n2.5,9,b\n3.5,6,b\n", 3),
        ("0,1,2\n0.5,7,a\n1.5,8,a\n2.5,9,b\n3.5,6,b\n", "2"),
        ("2019,2020,kind\n0.5,7,a\n1.5,8,a\n2.5,9,b\n3.5,6,b\n", -1),
    ],
)
def test_a_position_names_the_label_with_or_without_a_header(read, text, label):
    train = read(text, label=label).train
    assert train.inputs.tolist() == [[0.5, 7], [1.5, 8], [2.5, 9], [3.5, 6]]
    assert train.labels.tolist() == [0, 0, 1, 1]


def test_a_row_of_data_is_no_header(read):
    assert len(read("red,a\nblue,b\nred,b\nblue,a\n", label=2).train.labels) == 4
    with pytest.raises(ValueError, match=r"no column 'a'.*by its position"):
        read("1.5,a\n2,b\n3,a\n4,b\n", label="a")


@pytest.mark.parametrize(
    "names",
    [
        ["<=50K", ">50K"],
        ["20-29", "30-39", "40-49"],
        ["+", "-"],
        ["1", "2", "3+"],
        ["1 min", "15 min"],
        ["'-1'", "'1'"],
        ["1 - 4 yrs old", "4 - 7 yrs old"],
        ["a > b > c", "a < b < c"],
    ],
    ids=" ".join,
)
def test_categories_may_hold_digits_and_signs(read, names):
    found = read(table(x=names * 3, y=names * 3), label="y")
    assert (found.classes, found.notes) == (sorted(names), [])
    np.testing.assert_array_equal(
        found.train.inputs, np.eye(len(names))[found.train.labels]
    )


@pytest.mark.parametrize("gap", ["", "?", "NA", " n/a", "NaN", "-"])
def test_gaps_are_filled_without_the_labels_and_reported(read, tmp_path, gap):
    columns = {"a": [1.5, gap, 9, 2, 50], "b": ["u", "u", gap, "u", "u"]}
    found = read(table(**columns, y=[0, 0, 1, 1, gap]), label="y")
    assert found.train.inputs.tolist() == [[1.5, 1], [2, 1], [9, 0], [2, 1]]
    words = "1 rows .* line 6.*'a' has 1 missing, .* median 2; 'b' has 1 missing"
    with pytest.warns(UserWarning, match=words):
        data.load(tmp_path / "train", label="y")


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["1970-01-02", "1970-01-13"], [1, 12]),
        (["1970-01-02T12:00:00Z", "1970-01-13T01:00:00+01:00"], [1.5, 12]),
        (["02/01/1970", "13/01/1970"], [1, 12]),
        (["1/2/1970 18:00", "1/13/1970 0:00"], [1.75, 12]),
        (["2 Jan 1970", "13 Jan 1970"], [1, 12]),
        (["1970-01", "1970-02"], [0, 31]),
        (["1,234.5", "12"], [1234.5, 12]),
        (["1.234,5", "−12"], [1234.5, -12]),
    ],
)
def test_dates_and_numbers_in_many_notations(read, cells, values):
    found = read(table(x=cells * 2, y="abab"), label="y")
    assert found.train.inputs[:, 0].tolist() == values * 2


def test_the_report_tells_what_was_read(read):
    columns = {"name": ["p1", "p2", "p3", "p\x1b"], "id": range(4), "site": "ABBA"}
    text = table(**columns, c=["\x1b"] * 4, unused="wxyz", y="nnyy")
    found = read(text, label="y", ignore=["unused"], clients="column:site")
    assert str(found).splitlines() == [
        "Read train: 4 rows of 1 features.",
        "  name, id: identifier",
        "  site: client",
        r"  c: 1 categories (\x1b)",
        "  unused: ignored",
        "  y: label",
        "2 classes: n (2), y (2).",
        "2 clients: A (2), B (2).",
        "Left out the columns 'id' (identifier), 'name' (identifier).",
    ]


def test_a_test_table_gets_the_columns_and_classes_of_the_training_table(read):
    train = table(n=[1, 2, "", 6], c="uvuv", y=["<5", "<5", ">5", ">5"])
    test = "Y,more,c,n\n>5.,0,v,?\n>5.,0,new,100\n"
    found = read(train, test, label="y")
    np.testing.assert_array_equal(found.train.inputs, read(train, label="y")[0].inputs)
    assert found.test.inputs.tolist() == [[0, 1, 2], [0, 0, 100]]
    assert (found.test.labels.tolist(), found.test.num_classes) == ([1, 1], 2)
    for test, words in {
        "y,c\n<5,u": "lacks the columns 'n'",
        "y,c,n\n=5,u,1": "'=5', which is none of the training classes",
        "y,c,n\n<5,u,many": "line 2: column 'n' holds 'many'",
    }.items():
        with pytest.raises(ValueError, match=words):
            read(train, test, label="y")


def test_a_libsvm_test_file_is_aligned(read):
    train = "1 1:1 3:3\n2 2:2\n3 3:1\n"
    narrow, wide = read(train, "3 2:5\n"), read(train, "2 1:4 9:9\n")
    assert narrow.test.inputs.toarray().tolist() == [[0, 5, 0]]
    assert wide.test.inputs.toarray().tolist() == [[4, 0, 0]]
    assert (narrow.test.labels.tolist(), narrow.notes) == ([2], [])
    assert "1 test entries" in wide.notes[0]
    assert read("1 0:1\n2 1:1\n", "1 1:7\n").test.inputs.toarray().tolist() == [[0, 7]]
    with pytest.raises(ValueError, match="the classes 4, which train lacks"):
        read(train, "4 1:1\n")


@pytest.mark.parametrize("cell", ["0.1234", "123", '"0,1234"'])
def test_cells_do_not_become_python_objects(read, cell):
    """Those take more than five times the array."""
    read(table(x=range(4), y="abab"), label="y")  # with its imports
    text = "".join(f"{','.join([cell] * 20)},{i % 2}\n" for i in range(5000))
    tracemalloc.start()
    inputs = read(text, label=-1).train.inputs
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 * inputs.nbytes


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_no_part_may_lack_values(seed, value):
    whole = data.Dataset(np.ones((10, 2)), np.arange(10) % 2, 2, "")
    for row in range(10):
        broken = whole._replace(inputs=whole.inputs.copy())
        broken.inputs[row, 1] = value
        for train, test in (broken, None), (whole, broken):
            with pytest.raises(ValueError, match=f"no value in row {row}"):
                data.distribute(train, 2, seed=seed, test=test)


def test_late_surprises_do_not_depend_on_the_first_rows(read):
    start = "x,text,y\n" + "0.5,one two three four,a\n1.5,one two three five,b\n" * 60
    found = read(start + f"-,{'long ' * 2**19},a\n", label="y")
    assert found.train.inputs.toarray()[-1, -1] == 1  # the median
    with pytest.raises(ValueError, match="line 124: column 'x' holds 'ten'"):
        read(start + '1,"one\ntwo",a\nten,one,b\n', label="y")


def test_pairs_are_refused_but_times_are_not(read):
    rng = np.random.default_rng(0)
    values, y = rng.normal(size=30), [0, 1] * 15
    pairs = [f"3:{value:.4f}" for value in values]
    for others in {}, {"row": range(30)}, {"b": values}:
        with pytest.raises(ValueError, match=r"'a' holds .* `index:value` pairs"):
            read(table(a=pairs, y=y, **others), label="y")
    times = [f"45:{second:02}" for second in range(30)]
    found = read(table(a=times, row=range(30), y=y), label="y")
    assert found.train.inputs.shape == (30, 1)
