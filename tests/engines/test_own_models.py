"""On Flower, each site ends with its own model."""

import pytest

from tests.distributed.test_deployed import assert_sites_have_their_models
from tests.engines.namespace import isolated


@pytest.mark.release
@pytest.mark.engine
def test_three_sites_predict_with_their_own_models(tmp_path):
    homes = [tmp_path / f"client{site}" for site in range(3)]
    for home in homes:
        home.mkdir()
    isolated("flwr", tmp_path, "own_models.py")
    assert_sites_have_their_models(homes, 2)
