"""Write state to a directory, and read it back.

One store serves ``dbo.save``, ``dbo.run(checkpoint=)`` and ``dbo.training(folder=)``.
Each process commits a *part* with the arrays that it holds, and waits for no other
process. The parts of one step form a *save*.
"""

from dbojax._checkpoint._migration import migrate
from dbojax._checkpoint.saves import restore, save

__all__ = ["migrate", "restore", "save"]
