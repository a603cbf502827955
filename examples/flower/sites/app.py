"""Three sites tune the model of model.py together."""

from flwr.serverapp import ServerApp
from model import bounds, dbo, load, problem, x0, y0

server = ServerApp()


@server.main()
def main(grid, context):
    """Solve the problem, and save the result at the server."""
    sites = dbo.distributed.flower.clients(grid, 3)
    result = dbo.minimize(
        problem, x0, y0, sites, bounds=bounds, max_rounds=40, checkpoint="~/sites/run"
    )
    print(result)
    dbo.save("~/sites/model", 0, (result.x, result.y))


objectives = dbo.distributed.rounds.Objectives(problem, x0, y0)
client = dbo.distributed.flower.client_app(objectives, load)
