"""Do four machines on slow links go on when some of them fail?

    # all cases; Linux, with `ip` and `tc`
    sudo python -m benchmarks.performance.fault_tolerance
    # one case with a small model
    sudo python -m benchmarks.performance.fault_tolerance --short

Each machine is a network namespace with a link of 50 Mbit/s and a folder of its own. A
small network learns Python's standard library with `dbo.optim.local_updates`. Amid
an exchange, machines are killed with SIGKILL; once the others go on, they come back.
"""

import argparse
import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]

MACHINES, RATE = 4, "50mbit"
BATCH, BEFORE = 8, 12  # rows of text per worker and step, characters that are seen
CASES = {"none": [], "one": [3], "two at once": [2, 3], "the first": [0]}
NAME = f"dbo{os.getpid()}"  # of the namespaces


def train(steps, every, width):
    """Train on this machine; its folder is the current one."""
    import jax
    import jax.numpy as jnp
    import numpy as np
    import optax

    import dbojax as dbo
    from dbojax.tasks import _characters as text

    def note(event, **more):
        line = json.dumps({"event": event, "time": time.time(), **more})
        with open("log", "a") as file:
            file.write(line + "\n")

    def windows(rows):
        found = np.lib.stride_tricks.sliding_window_view(rows, BEFORE + 1, axis=1)
        return found.reshape(-1, BEFORE + 1)

    dbo.processes.start()
    n = jax.device_count()
    mesh, (known, held) = dbo.mesh(n), text.code()
    rate = optax.warmup_cosine_decay_schedule(0, 0.003, steps // 20, steps, 0.0003)
    tx = dbo.optim.local_updates(
        inner=optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(rate)),
        outer=optax.sgd(0.7, momentum=0.6, nesterov=True),
        channel=dbo.channels.server(),
        every=every,
        nodes=n,
        mesh=mesh,
    )

    def loss(params, batch):
        """Predict each character from those before it; batch: (rows, 1 + BEFORE)."""
        batch = batch.astype(jnp.int32)
        known = params["embed"][batch[:, :-1]].reshape(len(batch), -1)
        hidden = jax.nn.relu(known @ params["in"] + params["bias"])
        scores = hidden @ params["out"]
        found = optax.softmax_cross_entropy_with_integer_labels(scores, batch[:, -1])
        return found.mean()

    @functools.partial(jax.jit, static_argnames="sync", donate_argnums=(0, 1))
    def step(params, state, batch, sync):
        gradients = jax.vmap(jax.grad(loss))(params, batch)
        updates, state = tx.update(gradients, state, params, sync=sync)
        return optax.apply_updates(params, updates), state

    rng = np.random.default_rng(0)
    one = {
        "embed": rng.normal(size=(text.CHARACTERS, 32)),
        "in": rng.normal(size=(32 * BEFORE, width)) / (32 * BEFORE) ** 0.5,
        "bias": np.zeros(width),
        "out": np.zeros((width, text.CHARACTERS)),
    }
    one = {name: np.float32(leaf) for name, leaf in one.items()}
    params = dbo.place(dbo.replicate(one, n), mesh)
    done, (params, state) = dbo.restore("run", (params, tx.init(params)))
    note("start", step=done, workers=n)
    for t in range(done + 1, steps + 1):

        def draw(worker, t=t):
            runs = text.draw(np.random.default_rng([t, worker]), known, BATCH)
            return windows(runs)

        batch, sync = dbo.load(draw, n, mesh), t % every == 0
        if sync:
            jax.block_until_ready(params)
            note("exchange", step=t)
        params, state = step(params, state, batch, sync=sync)
        if t == done + 1:
            jax.block_until_ready(params)
            note("first", step=t)
        if n < MACHINES:  # the others must come back before the end
            time.sleep(10 / every)
        if sync:
            dbo.save("run", t, (params, state))
            note("saved", step=t)
    anchor = jax.tree.map(np.asarray, state.anchor)
    test = jax.jit(loss)(anchor, windows(held))
    note("end", step=steps, loss=float(test))


@contextlib.contextmanager
def network():
    """Connect the machines by a switch; yield their addresses."""

    def ip(line):
        subprocess.run(["ip", *line.split()], check=True)

    try:
        ip(f"netns add {NAME}")
        ip(f"-n {NAME} link add name switch type bridge")
        ip(f"-n {NAME} link set switch up")
        for i in range(MACHINES):
            ip(f"netns add {NAME}-{i}")
            ip(f"-n {NAME} link add name p{i} type veth peer eth0 netns {NAME}-{i}")
            ip(f"-n {NAME} link set p{i} master switch up")
            ip(f"-n {NAME}-{i} addr add 10.77.0.{i + 1}/24 dev eth0")
            ip(f"-n {NAME}-{i} link set eth0 up")
            ip(f"-n {NAME}-{i} link set lo up")
            for place, device in ((NAME, f"p{i}"), (f"{NAME}-{i}", "eth0")):
                slow = f"root tbf rate {RATE} burst 64kb latency 100ms"
                ip(f"netns exec {place} tc qdisc add dev {device} {slow}")
        yield [f"10.77.0.{i + 1}" for i in range(MACHINES)]
    finally:
        for name in [NAME, *(f"{NAME}-{i}" for i in range(MACHINES))]:
            subprocess.run(["ip", "netns", "delete", name], stderr=subprocess.DEVNULL)


class Machine:
    """A watcher in its namespace and folder."""

    def __init__(self, number, addresses, folder, options):
        self.folder = folder / str(number)
        self.folder.mkdir()
        script = [__file__, "--train", *map(str, options)]
        watcher = [sys.executable, "-m", "dbojax.machines", ",".join(addresses)]
        place = ["ip", "netns", "exec", f"{NAME}-{number}"]
        self.command = [*place, *watcher, *script]
        self.start()

    def start(self):
        own = {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu"}
        with open(self.folder / "output", "a") as output:
            self.process = subprocess.Popen(
                self.command,
                env=os.environ | own,
                cwd=self.folder,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def kill(self):
        """End the watcher and the script at once, as a power cut would."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def events(self, event):
        log = self.folder / "log"
        lines = log.read_text().splitlines() if log.exists() else []
        found = map(json.loads, lines)
        return [each for each in found if each["event"] == event]


def wait_for(condition, seconds=300):
    """Wait until a condition gives something true, and return that."""
    end = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() > end:
            raise TimeoutError(f"{seconds} s have passed")
        time.sleep(0.02)
    return found


def case(killed, addresses, steps, every, width):
    """Kill some machines amid an exchange, and start them again; return figures."""
    with tempfile.TemporaryDirectory() as folder:
        options = steps, every, width
        machines = [
            Machine(i, addresses, Path(folder), options) for i in range(MACHINES)
        ]
        try:
            found = disturb(machines, killed, steps // every // 3 * every)
            end = wait_for(lambda: machines[0].events("end"), 600)[0]
            codes = [machine.process.wait(60) for machine in machines]
            if any(codes):
                raise RuntimeError(f"exit statuses {codes}")
            return found | {"loss": end["loss"]}
        except BaseException:
            for machine in machines:
                print((machine.folder / "output").read_text()[-1500:], file=sys.stderr)
            raise
        finally:
            for machine in machines:
                machine.kill()


def disturb(machines, killed, last):
    """Kill machines amid the exchange at step ``last``; return what followed."""
    if not killed:
        return {}
    victim = machines[killed[0]]
    left = next(each for i, each in enumerate(machines) if i not in killed)
    wait_for(lambda: any(each["step"] == last for each in victim.events("exchange")))
    time.sleep(0.1)
    for number in killed:
        machines[number].kill()
    cut = time.time()

    def gone_on(workers):
        """The first step after a start with so many workers."""
        starts, steps = left.events("start"), left.events("first")
        good = len(starts) == len(steps) and starts[-1]["workers"] == workers
        return steps[-1] if good and starts[-1]["time"] > cut else None

    on = wait_for(lambda: gone_on(len(machines) - len(killed)))
    for number in killed:
        machines[number].start()
    back = wait_for(lambda: gone_on(len(machines)))
    return {
        "seconds": on["time"] - cut,
        "lost": last - on["step"] + 1,
        "back": back["step"] - 1,
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--train", type=int, nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("--short", action="store_true", help="one case, small model")
    parser.add_argument("--only", choices=CASES, action="append", help="some cases")
    options = parser.parse_args()
    if options.train:
        train(*options.train)
        return
    # SIGTERM then also ends the machines and removes the network, as Ctrl-C does.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    size = (100, 10, 256) if options.short else (600, 30, 512)
    names = options.only or (["one"] if options.short else CASES)
    print("| killed | seconds until the others train | steps lost | test loss |")
    print("| --- | ---: | ---: | ---: |")
    with network() as addresses:
        for name in names:
            row = case(CASES[name], addresses, *size)
            seconds, lost = row.get("seconds", 0), row.get("lost", 0)
            print(
                f"| {name} | {seconds:.0f} | {lost} | {row['loss']:.3f} |", flush=True
            )
            if lost > size[1]:
                raise SystemExit("More than one period was lost.")


if __name__ == "__main__":
    main()
