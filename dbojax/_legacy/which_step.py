"""The former path of :mod:`dbojax.demos.steps`."""

from dbojax._applications.demos.steps import GRAPH as GRAPH
from dbojax._applications.demos.steps import LENGTH as LENGTH
from dbojax._applications.demos.steps import STEPS as STEPS
from dbojax._applications.demos.steps import Comparison as Comparison
from dbojax._applications.demos.steps import compare as compare
from dbojax._applications.demos.steps import main as main
from dbojax._applications.demos.steps import show as show
from dbojax._applications.demos.steps import tasks as tasks
