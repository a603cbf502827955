"""The names of ``dbojax.tasks.data``."""

from dbojax._helpers._check import require as require
from dbojax.data.datasets import Dataset as Dataset
from dbojax.data.datasets import Samples as Samples
from dbojax.data.datasets import Shards as Shards
from dbojax.data.datasets import digits as digits
from dbojax.data.datasets import distribute as distribute
from dbojax.data.datasets import stack as stack
from dbojax.data.padding import pad as pad
from dbojax.data.padding import weigh as weigh
from dbojax.data.partitions import Partition as Partition
from dbojax.data.partitions import split as split
from dbojax.data.partitions import split_by_label as split_by_label
from dbojax.data.partitions import split_dirichlet as split_dirichlet
from dbojax.data.partitions import split_evenly as split_evenly
from dbojax.data.samplers import Sampler as Sampler
from dbojax.tasks.task import ClosedForm as ClosedForm
from dbojax.tasks.task import Task as Task
from dbojax.tasks.task import at_mean as at_mean
