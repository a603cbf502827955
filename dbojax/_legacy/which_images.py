"""The former path of :mod:`dbojax.demos.images`."""

from dbojax._applications.demos.images import CLOTHES as CLOTHES
from dbojax._applications.demos.images import FASHION as FASHION
from dbojax._applications.demos.images import Images as Images
from dbojax._applications.demos.images import Result as Result
from dbojax._applications.demos.images import accuracy as accuracy
from dbojax._applications.demos.images import clothes as clothes
from dbojax._applications.demos.images import corrupt as corrupt
from dbojax._applications.demos.images import digits as digits
from dbojax._applications.demos.images import explain as explain
from dbojax._applications.demos.images import logits as logits
from dbojax._applications.demos.images import losses as losses
from dbojax._applications.demos.images import main as main
from dbojax._applications.demos.images import repair as repair
from dbojax._applications.demos.images import show_check as show_check
from dbojax._applications.demos.images import show_images as show_images
from dbojax._applications.demos.images import show_repair as show_repair
from dbojax._applications.demos.images import start as start
from dbojax._applications.demos.images import trainer as trainer
