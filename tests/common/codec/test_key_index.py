"""`KeyIndex` finds exactly the keys that it has, however their hashes are spread."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import pytest

from tests.support.seeds import seeded_random
from tests.tables.support import COLLIDING_KEYS


def buffers(keys):
    return b"".join(keys), np.array([0, *accumulate(map(len, keys))], np.int64)


def index_of(codec, keys):
    entries = sorted(codec.murmur2(key) << 32 | row for row, key in enumerate(keys))
    return codec.KeyIndex(np.array(entries, np.uint64), *buffers(keys))


@pytest.mark.parametrize("share", [0, 0.001, 0.5, 1])
@pytest.mark.parametrize("hashes", [range(2**32), range(2**29), range(2**32 - 2**29, 2**32)])
def test_index_equals_a_dict(codec, share, hashes):
    random = seeded_random(0)
    wanted = [b"", *map(str.encode, COLLIDING_KEYS), *(b"%d" % number for number in range(5000))]
    keys = [key for key in wanted if random.random() < share and codec.murmur2(key) in hashes]
    rows = {key: row for row, key in enumerate(keys)}
    index = index_of(codec, keys)
    expected = [rows.get(key, -1) for key in wanted]
    assert list(map(index.find, wanted)) == expected
    assert np.frombuffer(index.find_all(*buffers(wanted)), np.int64).tolist() == expected


def test_invalid_positions_match_nothing(codec):
    entry = codec.murmur2(b"a") << 32
    for entries, offsets in [([entry | 7], [0, 1]), ([entry], [0, 9]), ([entry], [-1, 0]), ([entry], [1, 0])]:
        assert codec.KeyIndex(np.array(entries, np.uint64), b"a", np.array(offsets, np.int64)).find(b"a") == -1
    found = index_of(codec, [b"a"]).find_all(b"a", np.array([0, 1, 9, 0], np.int64))
    assert np.frombuffer(found, np.int64).tolist() == [0, -1, -1]
