"""The loop of a run: compiled chunks of steps, with callbacks in between."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from dbojax import _joined
from dbojax._checkpoint import trees
from dbojax._checkpoint._forms import as_saved
from dbojax._checkpoint.run_directory import opened
from dbojax._helpers import _printing, _trees, _warnings
from dbojax._helpers._lower_level import lower_level
from dbojax._helpers._traits import declared
from dbojax._runner import _agreement, _inputs, _interrupts, _resuming, _suspects
from dbojax._runner import batches as batching
from dbojax._runner._chunks import EVERY, LONGEST, Steps
from dbojax._runner.callbacks import Watcher, announce, call, finish, ordered
from dbojax._runner.diagnostics import standing
from dbojax._runner.divergence import diverged, is_stuck
from dbojax._runner.history import History, columns_of
from dbojax._runner.sweeps import SweepStep, batches_of
from dbojax.base import Algorithm, State, Tree
from dbojax.channels import _slots
from dbojax.nodes import _departures, _sites

_SHORT = 10  # steps; in fewer, a z that starts at zero may not have reached x yet


def run(
    method: Algorithm | Callable,
    key: jax.Array,
    state: State,
    batches: Tree | Callable,
    num_steps: int,
    *,
    evaluate: Callable[[State], Mapping[str, Any]] | None = None,
    every: int = EVERY,
    callbacks: Sequence[Callable] = (),
    checkpoint: str | os.PathLike | None = None,
    resume: bool | History = True,
    measure: int = 1,
    seeds: int | None = None,
    stop_on_nonfinite: bool = True,
    donate: bool = False,
) -> tuple[State, History]:
    """Run a method for many steps and record its metrics.

    Each chunk of ``every`` steps is one compiled loop. Every call of ``run`` traces
    ``method``, so ``method`` reads the present values of everything that it uses. A
    program that was compiled before is used again, also with another start, key,
    data or ``num_steps``. For many short runs, pass
    ``method._replace(step=jax.jit(method.step))``. It is traced only once, and keeps
    the values that it read then.

    With ``a, b = jax.random.split(key)``, step ``t = 0, 1, ...`` gets the key
    ``fold_in(a, t)``, and a sampler gets ``(b, t)``. A run that was killed and resumed
    has the same result, bit for bit, as an uninterrupted one.

    On a mesh, the state keeps its placement; arrays on one device are copied to all. If
    the mesh spans several processes, call ``run`` with equal arguments in all of them.
    They compare their arguments before the first step: a difference that would give a
    wrong result is a ``ValueError`` in each. Replicas that have drifted apart by the
    last step give a warning.

    **Recompilation.** Arrays that the step closes over are inputs of the program. Other
    shapes, compressors, numbers of inner steps or optax schedules compile again. So do
    these cases:

    - A jitted function closes over new arrays, none of which exceeds 4096 entries. Such
      small arrays may be compiled in as constants, so pass them as arguments instead.
    - ``num_steps`` changes while it is below ``every``, in a run with ``from_host``,
      several processes, over 2000 steps or over 4 MiB of metrics.
    - A ``pure_callback`` or ``io_callback`` gets a new function object, or is combined
      with ``callbacks`` of your own.
    - ``gamma`` changes to or from exactly 1 on a complete graph with equal weights,
      where gossip becomes a mean.

    A step that draws from ``np.random`` is refused when it is compiled. That check is
    skipped if the same step has already run with a fixed array in place of the draw.

    A process keeps about 60 different programs of C²DFB+, and more of smaller methods.
    Beyond that, it drops the oldest, before Linux's memory mappings run out.

    A chunk costs about a millisecond, so raise ``every`` if a step takes microseconds.

    **Resuming another run.** A checkpoint of another method, start or data is a
    ``ValueError``. To continue from its state on purpose, read it with :func:`restore`,
    and run it with a new directory. The saved state itself is no other start. Arrays
    are equal within 1e-4 of their norm, or 1e-2 on another kind of processor.

    A step with the saved operations must have the saved constants, as they were at the
    start or after the last callbacks. A step with other operations, e.g. after an edit
    or on other devices, repeats up to 64 first steps of the run, and must move the
    variables as they did. This misses changes that begin later, or that are as small as
    the effects of rounding; with a compressed model in half precision, that can be a
    learning rate up to 1.5 times as large. It refuses a step whose results depend on
    the number of devices. A solver outside JAX is always repeated, but only warns,
    since it may be random.

    Nothing is repeated after an upgrade of dbojax or of a library, from a returned
    state, or for a step with an ``io_callback``. Other operations are then refused only
    if devices and versions are the same. Otherwise, the numbers that the method's
    factory got by keyword must agree, and a finished run warns.

    **Broken nodes.** Errors and ``history.problems()`` name a node whose batch, loss or
    gradient is not finite. Given three nodes with data, they also name one whose
    initial gradient in y is over ten times the median, or whose curvature is over a
    hundred times; sound data can differ that much, too. Both thresholds grow by √k for
    a node with a k-th of the median number of rows, or of ten. This search has limits:

    - Unless the run diverges, it compares gradients and curvatures only if one data
      array is also five times as large as usual at some node.
    - It misses smaller units, a single outlier among a hundred rows or more, and data
      that only a ``black_box`` reads.
    - It examines only the first 8 and the last 20 minibatches, so a rare row, a large
      ``measure`` or many local steps can hide the node.
    - With ``donate=True`` or a method of your own, it finds only data that are not
      finite. In a sweep, it is switched off.
    - With several processes, each compares only its own nodes, and only if the run
      diverges or uses ``from_host``.

    Args:
        method: an ``Algorithm``, or any function ``(key, state, batch) -> (state,
            metrics)`` with any pytree of metrics.
        key: one random key for the whole run.
        state: the initial state, e.g. from ``method.init``; it stays valid unless you
            ``donate`` it.
        batches: one batch for all steps, ``dbo.from_host(batch_at)``, or a sampler
            ``(key, step) -> batch``. A sampler runs inside ``jit`` and gets the same
            key in every step: draw from ``jax.random.fold_in(key, step)``. A method
            with K local steps, inner rounds or unrolled steps gets K batches per step,
            those of ``dbo.data.samplers.fresh_rounds(sampler, K)``. The methods of
            ``dbo.federated`` draw theirs with ``sample`` instead. An objective that
            counts the padding of :func:`shards` is a ``ValueError``.
        num_steps: number of steps, including those before a checkpoint. The run must
            end within the ``steps`` that the method was built for, if it has any.
        evaluate: function ``state -> scores``, a number or a dict, called before the
            callbacks. For a sweep it gets all runs: write ``jax.vmap(evaluate)``.
        every: steps per chunk; at least 2000 are used if there are no callbacks, no
            ``evaluate``, no checkpoint and no batches from the host. To interrupt slow
            steps sooner, add ``dbo.progress()``.
        callbacks: functions ``(state, history)``, called after each chunk. They may
            return a dict of scores for the history's last row, raise ``dbo.Stop``, and
            change numbers that ``method`` reads, e.g. a learning rate. For this,
            ``method`` is traced again after callbacks of your own, and each NumPy array
            that it closes over is copied again; keep large data in JAX arrays. Copy
            arrays of the state that you keep: their memory is reused.
        checkpoint: directory of the checkpoints and ``history.csv``, written after each
            chunk; a later run resumes from it. A path, ``file://...`` or ``gs://...``.
            Several processes may share it, or have one each on their own disks. If a
            disk or a bucket fails to answer, that is an ``OSError``: try again.
        resume: False deletes the checkpoints of ``run`` and starts from scratch. A
            history continues its run from ``state``, which must be the state after its
            last row. The other arguments stay the same, and ``num_steps`` may grow.
            Another state or key is a ``ValueError``. Callbacks then begin after the
            next chunk. With a checkpoint or an unpickled history, they first see the
            restored state, since a new process has lost what they set. States are
            compared by their smallest arrays, up to 2**18 entries in all. A history
            rebuilt from its columns counts as unpickled. To continue with a separate
            history, omit ``resume`` and pass a new key.
        measure: record metrics every ``measure`` steps; other rows are NaN. Within one
            process they are exact. Between processes, norms of means and consensus
            errors come from a few hundred numbers per node, and are off by about 6 %.
            On any mesh, replicas of over 2**20 entries report only a lower bound.
            No iterate depends on these estimates. Between processes, the metrics add
            one small collective to a measured step, or a few with C²DFB+, federated
            methods or more than eight devices.
        seeds: number of runs from this state, in one program. Run s equals a single run
            with the key ``fold_in(dbo.nodes.threefry(key), s)``. ``evaluate`` gets the
            state of one run at a time. Callbacks get one state with the runs on axis 0,
            as ``run`` returns it. Columns are ``(steps, seeds)``.
        stop_on_nonfinite: raise ``DivergedError`` after a chunk in which the state or a
            metric is not finite. Infinities of the initial state, e.g. masks, may stay.
        donate: give up the arrays of ``state``, so that the steps run without a second
            copy of it. They become invalid when the first steps have been compiled, so
            an error before that leaves them intact. Those that are also part of the
            batch, or that ``method`` closes over, stay valid.

    Returns:
        The state after the last step, and the history. ``history.problems()`` returns
        the reasons not to trust the result, in sentences.

    Warns:
        UserWarning: if all hypergradients of at least ten steps were zero.

    Raises:
        KeyboardInterrupt: after the running chunk, with the attributes ``state`` and
            ``history`` for ``resume``. A second interrupt raises at once, as does one
            from your own SIGINT handler. Within a chunk, ``state`` is then None,
            because the steps overwrite it, and XLA finishes that chunk in the
            background. With several processes, the first interrupt raises at once and
            ``state`` is always None, so use ``checkpoint``. A running compilation
            always finishes before Python sees an interrupt.

    Examples:
        >>> def step(key, state, batch):
        ...     return (state + batch) / 2, {"loss": jnp.sum((state - batch) ** 2)}
        >>> key, start = jax.random.key(0), jnp.zeros(2)
        >>> state, history = dbo.run(step, key, start, jnp.ones(2), 60)
        >>> state.tolist(), history["loss"][:3].tolist()
        ([1.0, 1.0], [2.0, 0.5, 0.125])
    """
    options = _inputs.Options(
        num_steps, every, measure, seeds, checkpoint, resume, stop_on_nonfinite, donate
    )
    _inputs.check(key, state, batches, options)
    job = _Run(method, key, state, batches, callbacks, evaluate, options)
    del state  # the caller may hold no other reference to its memory
    with job.ending(), opened(checkpoint, bool(resume)) as directory:
        if directory is not None:
            job.restore(directory)
        elif options.earlier and not options.earlier._was_seen:
            job.repeat_callbacks()
        while len(job.history) < num_steps and not job.is_stopped:
            job.take_chunk(directory)
        job.examine()
    return job.result(), job.history


class _Run:
    """A prepared run.

    Its ``state`` is that of the history's last row, in the form in which the step
    computes. It is None while a chunk or a checkpoint overwrites it.
    """

    def __init__(
        self,
        method: Any,
        key: jax.Array,
        state: State,
        batches: Any,
        callbacks: Sequence[Callable],
        evaluate: Callable | None,
        options: _inputs.Options,
    ):
        self.method, self.options, seeds = method, options, options.seeds
        self.key = key = key if _trees.is_key(key) else jax.random.wrap_key_data(key)
        needs = batches_of(method)
        # A checkpoint knows the data as given, unless local steps divide them.
        self.given = batches if needs.fresh != needs.local_steps else None
        batches = batching.for_local_steps(
            batches, needs.fresh, needs.axis, needs.is_wrapped, bool(needs.local_steps)
        )
        step, batches = _inputs.step_of(method, batches)
        runs = step.runs if isinstance(step, SweepStep) else None
        self.callbacks = ordered(callbacks, evaluate, runs, seeds)
        state = _trees.arrays(state, "state")
        if upgraded := declared(step).upgraded:  # it may come from an old pickle
            state = upgraded(state)

        self.history = history = History(options.earlier, options.num_steps)
        history.measure, history.runs = options.measure, runs or seeds
        self.is_stopped, self.is_first = False, True
        if options.earlier is not None:
            _resuming.check_history(options.earlier, history, key, state)
            self.is_stopped = options.earlier._is_stopped
        # A checkpoint may show that the steps of this state count towards `num_steps`.
        self._check_steps(None if options.checkpoint and options.resume else state)
        self.recorder: _resuming.Recorder | None = None
        self.is_traced = False  # whether a chunk ends with a trace for its checkpoint

        replicated = batching.replicated_like(state)
        self.is_remote = _sites.spans_all(replicated)
        self.as_tree = _inputs.splitter(state if replicated and not seeds else None)
        self.state = _inputs.own_state(step, state, replicated, options)
        source = batching.source(batches, key, replicated, options.num_steps - 1)
        self.steps = self._steps(step, source, replicated)
        self.steps.donated = jax.tree.leaves(state) if options.donate else []
        self.keys, self.state = _inputs.seeded(key, self.state, options)
        start = _suspects.start_of(method, state)
        self.suspects = _suspects.Suspects(start, source, self.keys, history)
        self.suspects.check_objectives()
        if options.donate:
            self.suspects = _suspects.Suspects((), source, self.keys, history)

    def _check_steps(self, state: State) -> None:
        """Check that the method has the remaining steps left."""
        needs, done = batches_of(self.method), len(self.history)
        taken = np.max(getattr(state, "step", 0)) if needs.steps else done
        needs.check_steps(int(taken) + self.options.num_steps - done)

    def _steps(self, step: Callable, source: batching.Source, replicated: Any) -> Steps:
        """Return the steps, once all processes have agreed on them."""
        num_steps, every, measure, seeds, checkpoint, resume, *_ = self.options
        if checkpoint is None and not self.callbacks and not source.on_host:
            every = max(every, LONGEST)
        steps = Steps(step, source, replicated, self.history, every)
        steps.longest = source.at_once(steps.longest)
        # Callbacks of the user may change what the step reads, e.g. a learning rate.
        steps.changing = not all(isinstance(each, Watcher) for each in self.callbacks)
        if self.is_remote:
            agreed = {"num_steps": num_steps, "measure": measure, "seeds": seeds}
            agreed["every"] = every if every < num_steps else "one chunk"
            agreed["checkpoint"] = checkpoint is not None and f"{resume=}"
            steps.changing = _agreement.require(
                self.method,
                step,
                self.key,
                self.state,
                source,
                steps.changing,
                **agreed,
            )
        return steps

    def restore(self, directory: Any) -> None:
        """Continue from the last checkpoint of a directory, if it has one."""
        state, source = self.state, self.steps.source
        if self.given is not None:
            given = _inputs.step_of(self.method, self.given)[1]
            source = batching.source(given, self.key, self.steps.replicated, 0)
        ours = _resuming.subject(self.steps, source, self.keys, state, self.as_tree)
        ours = ours._replace(call=_printing.brief(self.method))
        self.state, fetch = None, source.fetch if source.on_host else None
        tree = directory.restore(ours, fetch, ours.state, self.history)
        self._check_steps(tree)
        is_new = not len(self.history)
        self.recorder = _resuming.Recorder(directory.notes, self.steps, is_new)
        self.recorder.record(0, lambda tree: tree, tree)
        saved = as_saved(state, [name for name, _ in trees.named(tree)])
        if saved is not state:  # the step computes something else for this form
            is_placed = self.steps.replicated and not self.options.seeds
            self.as_tree = _inputs.splitter(tree if is_placed else None)
            self.steps.program = None
        self.state = _joined.like(saved, tree)
        if len(self.history):
            self.repeat_callbacks()

    def repeat_callbacks(self) -> None:
        """Show a stored state to the callbacks, which may set the next rate."""
        self._call_back(self.as_tree(self.state), set())

    def take_chunk(self, directory: Any) -> None:
        """Take the steps up to the next multiple of ``every``, and call back."""
        steps, history, done = self.steps, self.history, len(self.history)
        length = min(steps.every - done % steps.every, history.num_steps - done)
        data = steps.source.fetch(done, min(length, steps.longest), steps.longest)
        # The host's batches may have new shapes.
        is_stale = steps.changing and (steps.source.on_host or not self.is_traced)
        if is_stale or steps.program is None:
            steps.trace(self.keys, self.state, data)
        if steps.chunk is None:
            announce(self.callbacks, history)
        with _departures.exchange(self.is_remote):
            if self.is_first and steps.links:
                one = _trees.first(self.state) if self.options.seeds else self.state
                is_sweep = isinstance(steps.step, SweepStep)
                _slots.check_links(_trees.first(one) if is_sweep else one, steps.links)
            self.is_first = False
            steps.prepare(self.state, self.keys, data)
        with _interrupts.deferred(done + length):
            rows, finite = self._take(done + length, data)
            state = self.state
            if self.options.stop_on_nonfinite and (not finite or is_stuck(rows)):
                has_nodes = self.suspects.start or steps.growth.sizes
                has_nodes = has_nodes or _trees.senders(state)
                is_known = has_nodes and not isinstance(steps.step, SweepStep)
                raise diverged(
                    self.as_tree(state),
                    rows,
                    history,
                    steps.growth,
                    directory,
                    suspects=self.suspects if is_known else None,
                )
            is_read = self.callbacks or directory is not None
            tree = self.as_tree(state) if is_read else None
            self._call_back(tree, set(rows))
            if self.recorder and steps.changing:
                steps.trace(self.keys, state, data)
                self.is_traced = True
                self.recorder.note_method()
            if directory is not None:
                directory.save(tree, history, done, self.is_stopped)

    def _take(self, end: int, data: Tree) -> tuple[dict[str, np.ndarray], bool]:
        """Take the steps up to ``end``; return their rows, and whether all is finite.

        ``data`` has the first batches. If the host has more, they are loaded in turn.
        """
        steps, history, parts, finite = self.steps, self.history, [], True
        loads = range(len(history), end, steps.longest)
        stops = self.recorder.stops(len(history), end) if self.recorder else []
        for first, stop in itertools.pairwise(sorted({*loads, *stops, end})):
            if parts and first in loads:
                length = min(steps.longest, end - first)
                data = steps.source.fetch(first, length, steps.longest)
            state, self.state, length = self.state, None, stop - first
            with _departures.exchange(self.is_remote):
                state, metrics, finite, spent = steps.take(
                    length, state, self.keys, data
                )
            parts.append(columns_of(metrics, history, length, history.measure, spent))
            history.append(parts[-1])
            self.state = state
            if self.options.stop_on_nonfinite and not finite:
                break
            if self.recorder:
                self.recorder.record(stop, self.as_tree, state)
        rows = {name: np.concatenate([p[name] for p in parts]) for name in parts[0]}
        return rows, finite

    def _call_back(self, tree: State, names: set) -> None:
        self.is_stopped |= call(self.callbacks, tree, self.history, names)
        if self.is_remote and self.steps.changing:
            self.is_stopped = any(_sites.gather(self.is_stopped))

    def examine(self) -> None:
        """Note in the history what speaks against the last state, or the data."""
        if self.is_remote:  # with seeds, axis 0 is not that of the nodes
            method = None if self.options.seeds else self.method
            self.history._drift = _agreement.drift(method, self.state)
        self.history._suspects = self.suspects.after(self.state)
        self.history._outliers = self.suspects.outliers()
        level, x = lower_level(self.method), getattr(self.state, "x", ())
        moves_x = level.problem and not level.other and _trees.size(x)
        if (
            moves_x
            and len(self.history) >= _SHORT
            and (message := standing(self.history))
        ):
            _warnings.warn(message)

    def result(self) -> State:
        """Return the state as users see it, and let the history recognize it."""
        self.state = self.as_tree(self.state)
        self.history._mark = _resuming.mark(self.key, self.state)
        self.history._was_seen = _resuming.UntilPickled()
        return self.state

    @contextlib.contextmanager
    def ending(self) -> Iterator[None]:
        """Give an interrupt the work so far, and tell the callbacks of any end."""
        try:
            yield
        except KeyboardInterrupt as stop:
            self.state = None if self.is_remote else self.state
            self.history._is_stopped = self.is_stopped
            is_saved = self.options.checkpoint is not None
            _interrupts.attach(stop, self.result(), self.history, is_saved)
            raise
        finally:
            finish(self.callbacks, self.history)
