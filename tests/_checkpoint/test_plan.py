"""Which save is restored and who sends what, for hosts that exist on paper only."""

import numpy as np
import pytest

from dbojax._checkpoint import plan
from dbojax._checkpoint.manifest import Leaf, Manifest, Piece

LEAVES = Leaf("common", "float32", ()), Leaf("rows", "float32", (6, 4))


def copy(holder, process, step, group="three hosts", box=None):
    """The part of one of three processes with two rows each."""
    box = box or ((2 * process, 2 * process + 2), (0, 4))
    pieces = Piece(0, ()), Piece(1, box)
    manifest = Manifest(step, process, group, LEAVES, pieces, {}, {})
    return plan.Copy(holder, 10 * step + process, 0, manifest)


def copies(**processes_by_step):
    steps = processes_by_step.items()
    return [copy(p, p, int(step[1:])) for step, group in steps for p in group]


@pytest.mark.parametrize(
    ("there", "strict", "elastic"),
    [
        (copies(s1=[0, 1, 2], s2=[0, 1, 2]), 2, 2),
        (copies(s1=[0, 1, 2], s2=[0, 1]), 1, 1),
        (copies(s1=[0, 1], s2=[0, 1]), None, 2),
        (copies(s1=[0, 1], s2=[0]), None, 1),
        ([*copies(s1=[0, 1]), copy(2, 2, 1, group="another run")], None, 1),
        ([], None, None),
    ],
)
def test_a_complete_save_beats_a_later_partial_one(there, strict, elastic):
    chosen = [plan.choose(there, partial) for partial in (False, True)]
    assert [save and save.step for save in chosen] == [strict, elastic]


def test_a_row_is_present_if_all_its_columns_are():
    boxes = ((0, 6), (0, 2)), ((0, 3), (2, 4)), ((2, 4), (1, 4))
    save = plan.choose([copy(p, p, 1, box=box) for p, box in enumerate(boxes)], True)
    assert save.present()[1].tolist() == [True] * 4 + [False] * 2


def test_only_pieces_that_a_host_lacks_are_sent():
    save = plan.choose(copies(s1=[0, 1, 2]), False)
    own = [np.arange(2 * p, 2 * p + 2) for p in range(3)]
    assert not plan.transfers(save, {0: [range(1)] * 3, 1: own}).sent
    fourth = {0: [range(1)] * 4, 1: [*own[:2], np.array([4]), np.array([5])]}
    sent = plan.transfers(save, fourth).sent
    assert sorted((read.leaf, read.holder) for read in sent) == [(0, 0), (1, 2)]


def test_on_a_shared_disk_each_process_reads_its_own_part():
    shared = [copy(holder, p, 1) for holder in range(3) for p in range(3)]
    transfers = plan.transfers(plan.choose(shared, False), {0: [range(1)] * 3})
    assert not transfers.sent
    assert [(r.holder, r.number) for r in transfers.local] == [
        (0, 10),
        (1, 11),
        (2, 12),
    ]


@pytest.mark.parametrize("seed", range(20))
def test_workers_continue_once_and_on_their_hosts(seed):
    rng = np.random.default_rng(seed)
    hosts, each = rng.integers(1, 5, size=2)
    held = np.array_split(rng.permutation(12)[: rng.integers(1, 12)], hosts)
    alive, needed = (
        np.sort(np.concatenate(held)),
        np.split(np.arange(hosts * each), hosts),
    )
    source, copied = plan.moves(alive, held, needed)
    assert set(source) <= set(alive)
    assert len(set(source[~copied])) == (~copied).sum() == min(len(alive), len(source))
    for there, rows in zip(held, needed, strict=True):
        assert np.isin(source[rows][~copied[rows]], there).sum() == min(
            len(there), each
        )
