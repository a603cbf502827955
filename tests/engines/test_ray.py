"""A run on Ray loses a host and gets it back, and ends as an undisturbed one."""

import collections

import numpy as np
import pytest

from tests.compat import outputs
from tests.engines.namespace import isolated, lines


@pytest.mark.engine
def test_c2dfb_continues_on_fewer_hosts_and_on_more(tmp_path):
    isolated("ray", tmp_path, "on_ray.py")
    with (
        np.load(tmp_path / "disturbed.npz") as ours,
        np.load(tmp_path / "undisturbed.npz") as theirs,
    ):
        assert ours.files == theirs.files
        worst = max(np.abs(ours[n] - theirs[n]).max(initial=0) for n in ours.files)
    print("The end states differ by", worst)
    assert worst < 1e-12

    # A resumed process reports the restored step, and then every tenth.
    calls = lines(tmp_path / "disturbed.jsonl")
    killed, returned = (event["time"] for event in lines(tmp_path / "events.jsonl"))
    for name, since, processes, reached in (
        ("death", killed, 2, 20),
        ("return", returned, 3, 40),
    ):
        later = [c for c in calls if c["time"] > since and c["processes"] == processes]
        assert min(call["step"] for call in later) == reached - 10
        again = min(call["time"] for call in later if call["step"] == reached)
        print(
            f"Step {reached} is reached again {again - since:.0f} s after the {name}."
        )
    assert (calls[-1]["step"], calls[-1]["processes"]) == (60, 3)

    held = collections.defaultdict(list)
    for line in lines(tmp_path / "disturbed-read.jsonl"):
        held[line["processes"], line["pid"]].append(line["node"])
    blocks = {
        (processes, nodes[0], len(nodes)) for (processes, _), nodes in held.items()
    }
    assert blocks == {(3, 0, 4), (3, 4, 4), (3, 8, 4), (2, 0, 6), (2, 6, 6)}


@pytest.mark.engine
@pytest.mark.release
def test_a_tuned_sweep_gives_the_table_of_one_host_although_a_node_dies(tmp_path):
    isolated("ray", tmp_path, "bench_on_ray.py")
    for name in "results.csv", "tuning.csv":
        ours, wanted = (
            [row | {"seconds": 0} for row in outputs.rows(tmp_path / out / name)]
            for out in ("ray", "one")
        )
        assert len(ours) >= 12
        assert ours == wanted
