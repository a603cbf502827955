"""The examples on Flower, then CD-Adam with a client and a server that are killed."""

from deployment import (
    EXAMPLE,
    completed,
    connected,
    deploy,
    note,
    run,
    superlink,
    supernode,
)
from waiting import kill_host, signal, wait

deploy()
completed(run("rabo"))
note("RABO has ended")
completed(run("sites", EXAMPLE / "sites"))
note("minimize has ended")

run("cd_adam")
wait("client 1 has computed")
kill_host("node1")
note("client 1 is killed")
wait("round 2 ended")  # so the SuperLink has found the node offline, and admits it
supernode(1)
connected(1)
signal("client 1 is back")
note("client 1 is back")
wait("round 4 is not saved")
kill_host("link")
signal("server killed")
note("the server is killed")
superlink("link-again")
completed(run("cd_adam"))
note("CD-Adam has ended")
