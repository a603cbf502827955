"""A client is refused for another method, and not for its rounding or its releases."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.distributed import _identity, rounds

C = dbo.compressors


def loss(w, batch):
    return jnp.sum((w - batch) ** 2)


def test_a_client_with_another_math_library_and_patch_release_counts(
    tmp_path, monkeypatch
):
    def protocol():
        optimizer = dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=1)
        return dbo.optim.protocol(optimizer, loss, jnp.zeros(256))

    server, cos = rounds.Server(protocol(), tmp_path), np.cos
    request, calls = server.requests([0])[0], []
    with monkeypatch.context() as patch:
        patch.setattr(np, "cos", lambda a: calls.append(a) or np.nextafter(cos(a), 0))
        patch.setattr(dbo, "__version__", dbo.__version__ + "1")
        jax.clear_caches()
        answer = rounds.reply(protocol(), lambda *_: np.ones(256), 0, tmp_path, request)
    assert calls
    assert answer.header["operations"] == request.header["operations"]
    assert server.finish({0: answer}).counted == (0,)


def identity(*after, size=4, release=""):
    send = dbo.communicate(dbo.channels.server(), nodes=2)
    own = _identity.of(dbo.optim.protocol([send, *after], loss, np.zeros(size)))
    return own | {"releases": own["releases"] + release}


def test_a_refusal_names_the_difference():
    check = functools.partial(
        _identity.check, identity(optax.clip(3.0), optax.sgd(0.1))
    )
    check(identity(optax.clip(3.0), optax.sgd(0.1 + 1e-8)))
    # Another release of optax may write the same update in another way.
    rewritten = optax.clip(3.0), optax.clip(1e30)
    check(identity(*rewritten, optax.sgd(0.1), release="1"))
    for client, message in (
        (
            identity(optax.clip(3.0), optax.sgd(0.101)),
            "-0.1 at the server; -0.101 at",
        ),
        (identity(*rewritten, optax.sgd(0.2), release="1"), "-0.2.* at the client"),
        (identity(optax.sgd(0.1)), "-?3, -?3 at the server; none at the client"),
        (identity(optax.sgd(0.1), optax.clip(3.0)), "other operations"),
        (identity(size=5), r"answers of 32 bytes \(float64\) and 40 bytes"),
    ):
        with pytest.raises(ValueError, match=message):
            check(client)


def test_options_of_the_clients_are_compared_and_those_of_the_server_are_not():
    def of(**options):
        problem = dbo.Problem(*[lambda x, y, batch: loss(x, y)] * 2)
        options = {"upper_step": 0.1, "lower_step": 0.1} | options
        method = dbo.algorithms.ef_soba(problem, compressor=C.top_k(1), **options)
        protocol = dbo.federated.protocol(method, np.ones(2), np.ones(2), clients=3)
        return _identity.of(protocol)

    _identity.check(server := of(), of(upper_step=0.2))
    for options, message in (
        ({"average": 0.3}, "0.3"),
        ({"participants": 2}, "participants"),
    ):
        with pytest.raises(ValueError, match=message):
            _identity.check(server, of(**options))


@pytest.mark.parametrize("views", [False, True])
@pytest.mark.parametrize("name", ["rabo", "rafbo", "ef_soba_plus"])
def test_an_earlier_trace_does_not_change_the_identity(name, views):
    problem = dbo.Problem(lambda x, y, b: loss(y, b), lambda x, y, b: loss(y, x))
    if name == "ef_soba_plus":
        method, options = dbo.algorithms.ef_soba_plus(problem, 9), {"clients": 2}
    else:
        options = {"labels": ("unit", "unit"), "upper_step": 0.1, "lower_step": 0.1}
        options |= {"downlink": C.per_leaf(C.int8())} if views else {}
        method = getattr(dbo.federated, name)(problem, capacities=[1, 0.5], **options)
        options, views = {}, False
    start = [jnp.zeros(128)] * 2
    protocol = dbo.federated.protocol(method, *start, views=views, **options)
    # A server traces it for its checkpoints first, and a client does not.
    assert _identity._traced(protocol) == _identity._traced(protocol)


@pytest.mark.parametrize("small", [0.5, 0.25, 0.01])
def test_windows_that_differ_only_after_their_first_pass_are_refused(small):
    def of(**aligned):
        method = dbo.federated.rafbo_plus(
            dbo.Problem(*[lambda x, y, b: optax.tree.norm((x, y))] * 2),
            capacities=[1] + [small] * 19,
            labels=(None, ["_ a", "a b", "b c", "c _"]),
            rescale="io",
            upper_step=0.1,
            lower_step=0.1,
            **aligned,
        )
        protocol = dbo.federated.protocol(method, 0.0, [np.ones((100, 100))] * 4)
        # Without the constants, which cannot tell if the releases of JAX differ.
        return _identity.of(protocol._replace(rehearse=None))

    with pytest.raises(ValueError, match="other participants, masks or seeds"):
        _identity.check(of(), of(aligned=True))
