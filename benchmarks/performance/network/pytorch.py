"""One process of the race with PyTorch's DistributedDataParallel and a hook of its own.

The network, its start, the data and the schedule are those of the baseline "Adam".
"""

import json
import os
import sys
import time
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks.performance.network import hosts
from benchmarks.performance.network.tuning import EVERY, TARGET
from examples.slow_link import train as example


def network(seed: int, rank: int) -> Any:
    """Return the model with PowerSGD of this rank, or with float16 for rank 0."""
    (x, y), layers = example.initial(seed), []
    for weights, bias in [*x, y]:
        layer = torch.nn.Linear(*weights.shape)
        layer.load_state_dict(
            {"weight": torch.tensor(weights.T), "bias": torch.tensor(bias)}
        )
        layers += [layer, torch.nn.ReLU()]
    plain = torch.nn.Sequential(*layers[:-1])
    model = torch.nn.parallel.DistributedDataParallel(plain, init_sync=False)
    if rank:  # two uncompressed steps are the fewest that it allows
        state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    else:
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return model


def once(case: dict, data: dict, rate: int, seed: int) -> dict[str, Any]:
    settings, model = case["settings"], network(seed, case["rank"])
    adam = torch.optim.Adam(model.parameters(), settings["rate"])
    schedule = torch.optim.lr_scheduler.LinearLR(adam, 1, 0, settings["steps"])
    rng, size = (
        np.random.default_rng([seed, dist.get_rank()]),
        len(data["train_labels"]),
    )
    epochs = 1 + settings["steps"] * example.BATCH // size
    order = np.concatenate([rng.permutation(size) for _ in range(epochs)])
    if dist.get_rank() == 0:
        hosts.shape(rate)
    dist.barrier()
    before, begin, seconds, scores = hosts.loopback(), time.perf_counter(), [], []
    for step in range(1, 1 + settings["steps"]):
        rows = order[(step - 1) * example.BATCH :][: example.BATCH]
        adam.zero_grad()
        logits = model(data["train_images"][rows])
        torch.nn.functional.cross_entropy(
            logits, data["train_labels"][rows].long()
        ).backward()
        adam.step()
        schedule.step()
        if step % EVERY == 0:
            with torch.no_grad():
                labels = model.module(data["test_images"]).argmax(-1)
            dist.all_reduce(right := (labels == data["test_labels"]).sum())
            scores.append(int(right) / len(labels) / example.SITES)
            seconds.append(time.perf_counter() - begin)
            if scores[-1] >= TARGET:
                break
    sent = hosts.loopback() - before
    return {
        "rate": rate,
        "accuracy": scores,
        "seconds": seconds,
        "steps": step,
        "sent": sent,
        "compilation": 0,
    }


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
    print(json.dumps([once(case, data, *run) for run in case["runs"]]))
    dist.destroy_process_group()
