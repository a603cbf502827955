"""The network of `representation.toml`. Replace it with your own."""

from flax import nnx


class CNN(nnx.Module):
    """The benchmark passes the shape of one image, and the `rngs` of each seed."""

    def __init__(self, shape, rngs):
        height, width, channels = shape
        self.conv = nnx.Conv(channels, 8, (3, 3), padding="VALID", rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.linear = nnx.Linear((height - 2) * (width - 2) * 8, 32, rngs=rngs)

    def __call__(self, images):
        """Return one row of features for each image."""
        hidden = nnx.relu(self.conv(images)).reshape(len(images), -1)
        return nnx.relu(self.linear(self.dropout(hidden)))
