"""Keras shuffles alike in every fit(), so a round that ends within an epoch needs the script's own shuffle."""

import pytest

from paceline.federated.simulation import simulate
from paceline.integrations.keras import PacelineCallback
from paceline.utils.log import notice
from tests.keras.models import X, Y, build


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(("local_steps", "warns"), [(0, False), (2, True), (4, False), (5, False)])
def test_local_steps_within_the_first_epoch_give_a_warning(local_steps, warns, tmp_path, capsys):
    def train(worker):
        build().fit(X[:32], Y[:32], 8, epochs=2, verbose=0, callbacks=[PacelineCallback(worker)])

    notice.cache_clear()
    simulate(train, [0], rounds=1, local_steps=local_steps, runs=str(tmp_path), progress=False)
    assert ("reads the same rows" in capsys.readouterr().err) == warns
