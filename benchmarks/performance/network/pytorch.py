"""One process of the race with PyTorch's DistributedDataParallel and its PowerSGD hook.

The network, its start, the data and the schedule are those of the simulated "PowerSGD".
"""

import json
import os
import sys
import time
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from benchmarks.performance.network import hosts
from benchmarks.performance.network.timing import interval
from benchmarks.performance.network.tuning import TARGET
from examples.slow_link import train as example


def network(seed: int, rank: int) -> Any:
    """Return the model with PowerSGD of this rank."""
    (x, y), layers = example.initial(seed), []
    for weights, bias in [*x, y]:
        layer = torch.nn.Linear(*weights.shape)
        layer.load_state_dict(
            {"weight": torch.tensor(weights.T), "bias": torch.tensor(bias)}
        )
        layers += [layer, torch.nn.ReLU()]
    plain = torch.nn.Sequential(*layers[:-1])
    model = torch.nn.parallel.DistributedDataParallel(plain, init_sync=False)
    # Two uncompressed steps are the fewest that it allows.
    state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return model


def once(settings: dict, data: dict, rate: int, seed: int) -> dict[str, Any]:
    """Run until the target; the clock stops for each evaluation, as in `timing`."""
    model, steps = network(seed, settings["rank"]), settings["updates"]
    adam = torch.optim.Adam(model.parameters(), settings["rate"])
    schedule = torch.optim.lr_scheduler.LinearLR(adam, 1, 0, steps)
    rng, size = np.random.default_rng([seed, dist.get_rank()]), settings["batch"]
    images, labels = data["train_images"], data["train_labels"].long()
    epochs = 1 + steps * size // len(labels)
    order = np.concatenate([rng.permutation(len(labels)) for _ in range(epochs)])
    if dist.get_rank() == 0:
        hosts.shape(rate)
    dist.barrier()
    run = {"steps": [], "seconds": [], "accuracy": []}
    before, begin = hosts.loopback(), time.perf_counter()
    for step in range(1, 1 + steps):
        rows = order[(step - 1) * size :][:size]
        adam.zero_grad()
        torch.nn.functional.cross_entropy(model(images[rows]), labels[rows]).backward()
        adam.step()
        schedule.step()
        if step % interval(settings) == 0:
            seconds = time.perf_counter() - begin
            with torch.no_grad():
                found = model.module(data["test_images"]).argmax(-1)
            dist.all_reduce(right := (found == data["test_labels"]).sum())
            score = int(right) / len(found) / example.SITES
            for column, value in zip(run.values(), (step, seconds, score), strict=True):
                column.append(value)
            if score >= TARGET:
                break
            begin = time.perf_counter()
    dist.all_reduce(chunks := torch.tensor(run["seconds"]), dist.ReduceOp.MAX)
    run["seconds"] = chunks.cumsum(0).tolist()
    return run | {"sent": hosts.loopback() - before, "compilation": 0}


if __name__ == "__main__":
    address, count, number = os.environ["DBOJAX_PROCESS"].split()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo", f"tcp://{address}", world_size=int(count), rank=int(number)
    )
    case = json.loads(sys.argv[1])
    with np.load(f"{case['directory']}/site{number}.npz") as file:
        data = {name: torch.tensor(array) for name, array in file.items()}
    with hosts.priority():
        runs = [once(case["settings"], data, *run) for run in case["runs"]]
    print(json.dumps(runs))
    dist.destroy_process_group()
