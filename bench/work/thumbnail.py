"""C code, which mostly releases the GIL: make the thumbnail of a JPEG image with Pillow."""

import io
import random

from PIL import Image


def _encode(image: Image.Image) -> bytes:
    file = io.BytesIO()
    image.save(file, "JPEG", quality=85)
    return file.getvalue()


# Enlarged noise compresses about as well as a photo.
PHOTO = _encode(Image.frombytes("RGB", (200, 150), random.Random(0).randbytes(200 * 150 * 3)).resize((1600, 1200)))


def run() -> bytes:
    """Return the thumbnail."""
    with Image.open(io.BytesIO(PHOTO)) as image:
        image.thumbnail((320, 240))
        return _encode(image)
