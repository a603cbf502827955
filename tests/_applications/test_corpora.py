"""Corpora in files and directories, and the sequences that are drawn from them."""

import numpy as np
import pytest

from dbojax.data import corpora

TEXT = "Größe eins\n\n  zwei | drei"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_text_file_is_one_document_however_it_was_saved(encoding, newline, tmp_path):
    (tmp_path / "a.txt").write_text(TEXT + "\n", encoding, newline=newline)
    named = encoding if encoding == "utf-16" else None
    assert corpora.read(tmp_path / "a.txt", encoding=named) == [TEXT]


def test_a_directory_has_texts_and_records_and_says_what_it_skips(tmp_path):
    for name, content in {
        "a.py": b"one",
        "empty.txt": b"",
        "sub/b.jsonl": b'{"text": "two | 2"}\n{"text": "three"}',
        "image.png": b"\x89PNG\0\0",
        ".DS_Store": b"\0",
        ".git/config": b"hidden",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    with pytest.warns(UserWarning, match=r"Skipped 1 of 4 files .*image\.png"):
        assert corpora.read(tmp_path) == ["one", "two | 2", "three"]
    with pytest.raises(ValueError, match=r"image\.png is not UTF-8"):
        corpora.read(tmp_path / "image.png")
    (tmp_path / "sub/b.jsonl").write_bytes(b"{")
    with pytest.raises(ValueError, match=r"sub holds no text\. .*b\.jsonl"):
        corpora.read(tmp_path / "sub")
    with pytest.raises(ValueError, match="neither a file nor a directory"):
        corpora.read(tmp_path / "missing")


def test_parts_share_no_document():
    first, second = corpora.split([str(i % 7) for i in range(20)], 2)
    assert sorted(first + second) == list("0123456")


def test_sequences_do_not_overlap_and_need_only_some_of_a_large_corpus():
    documents = ["".join(map(chr, range(at, at + 9000))) for at in (1, 10_000, 20_000)]
    seen = []

    def tokenize(text):
        seen.append(len(text))
        return list(map(ord, text))

    drawn = corpora.sequences(documents, tokenize, count=10, length=4)
    assert drawn["mask"].all()
    assert (np.diff(drawn["tokens"]) == 1).all()
    assert len(np.unique(drawn["tokens"])) == 40
    assert sum(seen) < 1000
