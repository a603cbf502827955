"""Python runs this file when a child process of the tests starts; see conftest.py."""

import atexit
import gc

gc.set_threshold(100_000, 20, 100)  # tracing makes many objects
atexit.register(gc.freeze)  # the last collection would only delay the exit
