"""The estimate of `dbojax bench --link`."""

import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench, cli
from dbojax.bench._link import gossip_share, parsed, server_share, tree_share


def test_a_link_is_read_with_its_units():
    for text in "10mbit,20ms", "10 Mbit/s, 0.02 s", "1.25MB/s,20000us", "1e4kbps,20ms":
        assert parsed(text) == pytest.approx((1e7, 0.02, False))
    assert parsed("1gbit,each") == (1e9, 0, True)
    assert parsed("8mbit,50ms").seconds(4, 6, 10, nodes=5) == 4 + 6 + 1
    assert parsed("8mbit,50ms,each").seconds(4, 6, 10, nodes=5) == 2 + 1


def mix_of(*graphs):
    return dbo.mixing.mixer(*map(dbo.topology.metropolis, graphs))


def test_own_links_wait_for_the_busiest_one():
    assert parsed("8mbit,50ms,each").seconds(5, 6, 10, 5, share=0.5) == 1 + 3 + 1
    assert parsed("8mbit,50ms").seconds(5, 6, 10, 5, share=0.5) == 5 + 6 + 1
    assert server_share(dbo.Traffic(message=10, total=100, down=30)) == 0.4
    assert server_share(dbo.Traffic()) is None
    ring, star = dbo.topology.ring(6), dbo.topology.star(6)
    assert gossip_share(mix_of(ring)) == 1 / 6
    assert gossip_share(mix_of(star)) == 5 / 10
    assert gossip_share(mix_of(ring, star)) == (2 + 5) / (12 + 10)
    assert tree_share(mix_of(ring)) == 2 / 5
    assert tree_share(mix_of(star)) == 1
    alone = dbo.mixing.mixer(np.ones((1, 1)))
    assert gossip_share(alone) is None
    assert tree_share(alone) is None


def test_the_busiest_node_of_a_directed_graph_may_send_or_receive():
    links = np.roll(np.eye(4, dtype=bool), 1, 0)
    links[0, 1:] = True  # beside a directed ring, the first node hears all others
    for graph in links, links.T:
        mix = dbo.mixing.mixer(dbo.topology.push_weights(graph))
        assert gossip_share(mix) == 3 / 6


@pytest.mark.slow
@pytest.mark.usefixtures("bench_on_one_device")
@pytest.mark.parametrize(
    ("method", "options", "share"),
    [
        ("c2dfb", {"graph": "star"}, 1 / 2),
        ("rafbo", {"capacities": [1, 0.25, 0.25, 0.25]}, None),
    ],
)
def test_a_benchmark_charges_the_busiest_link(method, options, share):
    sizes = {"step_sizes": {method: (0.01, 0.01)}}
    experiment = bench.Experiment(
        task="representation",
        model="mlp:16",
        methods=[method],
        nodes=4,
        steps=2,
        evaluations=1,
        seeds=1,
        controls="none",
        **sizes | options,
    )
    [row] = bench.run(experiment, link="8bit,0ms,each").to_frame().itertuples()
    found = row.estimated_seconds - row.seconds / 4  # a second for each byte
    if share is None:  # x, y and z of the whole model, down and up in two steps
        entries = (64 * 16 + 16) + 2 * (16 * 10 + 10)
        assert found == pytest.approx(4 * jnp.zeros(entries).nbytes, rel=0.02)
    else:
        assert found == pytest.approx(1e6 * share * row.total_megabytes)


@pytest.mark.parametrize(
    "text",
    ["", "10", "10mb", "0mbit", "1e999bit", "1mbit,20", "1mbit,-1ms", "1mbit,1ms,all"],
)
def test_a_wrong_link_is_refused_before_any_run(text, tmp_path, capsys):
    assert cli.main(["bench", "--link", text, "--out", str(tmp_path / "out")])
    assert "`link` needs" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.usefixtures("bench_on_one_device")
def test_stored_runs_get_estimated_seconds(tmp_path):
    sizes = {"step_sizes": {"cd_adam": (0, 0.1)}, "methods": ["cd_adam"], "steps": 40}
    experiment = bench.Experiment(
        task="classification", model="linear", seeds=1, **sizes
    )
    plain = bench.run(experiment, out=tmp_path)
    linked = bench.run(experiment, out=tmp_path, link="8kbit,50ms")
    assert (linked.computed, linked.reused) == (0, 1)
    assert linked.comparisons[0].scores == plain.comparisons[0].scores
    rows = linked.to_frame()
    expected = rows.seconds + 1000 * rows.total_megabytes + 2 * 0.1 * rows.step
    np.testing.assert_allclose(rows.estimated_seconds, expected)
    assert "estimated" not in str(plain)
    assert "estimated s to" in (tmp_path / "summary.md").read_text()
    assert "estimated seconds" in linked.figure().axes[1].get_xlabel()
