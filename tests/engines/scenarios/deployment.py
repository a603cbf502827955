"""A SuperLink and three SuperNodes with TLS and node keys, as on the manual's page."""

import json
import os
import shlex
import shutil
import subprocess
import time
from pathlib import Path

from waiting import HOME, until

HERE = Path(__file__).parent
EXAMPLE = HERE.parents[2] / "examples" / "flower"
BEGIN = time.monotonic()


def shell(line):
    ended = subprocess.run(line, shell=True, capture_output=True, text=True)
    assert ended.returncode == 0, f"{line}\n{ended.stdout}{ended.stderr}"
    return ended.stdout


def start(name, line):
    """Start a host, with its own Flower directory."""
    with open(f"{name}.log", "w") as log:
        return subprocess.Popen(
            shlex.split(line),
            stdout=log,
            stderr=log,
            env=os.environ | {"HOST": name, "FLWR_HOME": str(HOME / f"flwr-{name}")},
        )


def superlink(name):
    process = start(
        name,
        "flower-superlink --host 127.0.0.1 --port 8000 --database link.db"
        " --ssl-certfile tls.pem --ssl-keyfile tls.key --ssl-ca-certfile tls.pem"
        " --enable-supernode-auth --disable-runtime-dependency-installation",
    )

    def listens():
        assert process.poll() is None
        return "Uvicorn running" in Path(f"{name}.log").read_text()

    until(listens, "the SuperLink")


def supernode(client):
    start(
        f"node{client}",
        "flower-supernode --superlink 127.0.0.1:8000 --root-certificates tls.pem"
        f" --host 127.0.0.1 --port {9100 + client}"
        f" --auth-supernode-private-key key{client}"
        f" --node-config 'partition-id={client} directory=\"{HOME}/client{client}\"'",
    )


def connected(client):
    until(lambda: "SuperNode ID" in Path(f"node{client}.log").read_text(), "a node")


def run(name, example=EXAMPLE):
    """Start an app with the files of an example, and return the id of the run."""
    app = HOME / f"app-{name}"
    shutil.copytree(example, app, dirs_exist_ok=True)
    for file in ("flower_apps.py", "waiting.py"):
        shutil.copy(HERE / file, app)
    for file, old, new in (
        ("app.py", "rounds=5", "rounds=2"),
        ("app.py", "max_rounds=40", "max_rounds=3, check_rounds=0"),
        ("pyproject.toml", '"app:', '"main:'),
    ):
        (app / file).write_text((app / file).read_text().replace(old, new))
    (app / "main.py").write_text(
        f"import flower_apps\napps = flower_apps.{name}()\n"
        "server = apps[0]\nclient = apps[1]\n"
    )
    started = json.loads(shell(f"flwr run {app} own --format json"))
    assert started["success"], started
    return started["run-id"]


def completed(run_id):
    """Wait for the end of a run."""
    Path(f"run-{run_id}.log").write_text(shell(f"flwr log {run_id} own --stream"))

    def status():
        (entry,) = json.loads(shell(f"flwr list own --run-id {run_id} --format json"))[
            "runs"
        ]
        return entry["status"].startswith("finished") and entry["status"]

    assert until(status, "the end of the run") == "finished:completed"


def note(text):
    print(f"{time.monotonic() - BEGIN:4.0f} s: {text}")


def deploy(clients=3):
    """Start all hosts, and wait until they are connected."""
    shell(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        " -keyout tls.key -out tls.pem -subj /CN=superlink"
        " -addext subjectAltName=IP:127.0.0.1"
    )
    Path(".flwr").mkdir()
    Path(".flwr/config.toml").write_text(
        '[superlink.own]\naddress = "127.0.0.1:8000"\n'
        f'root-certificates = "{HOME}/tls.pem"\n'
    )
    superlink("link")
    for client in range(clients):
        shell(f"ssh-keygen -t ecdsa -b 384 -N '' -f key{client}")
        shell(f"flwr supernode register key{client}.pub own")
        supernode(client)
    for client in range(clients):
        connected(client)
    note("connected")
