"""An item whose functions another version of Python has pickled by value."""

import base64
import importlib
import zlib
from types import CodeType

import pytest

from rayqueue.client.queue.bytecode import make_code
from rayqueue.client.queue.pickling import unpickle

# An instance of a script's class `Stored`, with the attribute `number = 2`, the method `double`, and a closure.
PICKLES = {
    "3.11": """
        eJx1U11rE0EU3aRNWtumESltoAi1T0mxNS21RvyqxgdxYcEqvki57Meks81kN3ZmkYqB+tD6Mm9OqQWFPogU9Af4M6oI/hUfvZPdhI0fuyw798
        7sueeee3Yvd7g+bHQvOeOyMPLavttkZCm1VnIKWnaTAG8SRkQYgMtsztVbVZajTuQz4QdcyWGx2yaYlPnHItwhnqJDMh8628QVmN1XHSXHAFqh
        FzECoOQoBrYf4JLLuetkrdaordWqNdtdXV5ZsxseWa6SqrPi4tbqqrKE2lDUkMW4OHAiuLCFLkiLHWQyAuCFLqJZGtkPfIFr/GAy5t6IAlf4Ya
        BZY7YACXHosR6thx55ooN9rFQ2M6aBd8bMmkP1p4eZI0NkjP71CZ/P/egktfO/MxnDy7wyINuLPeOxoSwze6BkjkdtsqNStGU+iFoO5t6grJyw
        BnKSkze93cBu+e6ii0xvD5wvxpIv9TPmcH3+157xIXc88n7kZ6n8vVT+Vlr4UVo4Ky18vXR6/4t5ireqG0qeg0RSwCoVLbOWcxygbbtNe4v0JM
        Xaek0nIstCBc/HupJWW+yCSxhDESsbCJEM6kJf8oFZXe1oeHolzX4C4Hlks6TA383g0MEOghAxEE4TRS9NAjRfeKRhR0zwLkeEScd0nE6kXTGu
        +wx5tENiY4zFDSTUaVGPHWWegZT1gUdO7FiuNpWG2GKhY7OYQ3SgDjaqA67GkgUAzkKhu9HH8LO8F0YO/kd0ukxnB501fdT1xXbfJy9zhnYGvU
        jn9hWd/9fce3CykAiVxGauXtgz3j06mfo4ewxn05cVLVe6A6WLlhX/QNfos94A+qxu/AlEb3UUvWPR9a6G9K5F71n0waaiD3s9Rx3VfVdeIxid
        M7PcWfoNis+Dwg==
    """,
    "3.13": """
        eJxtU89rE0EUniRNWvsrotUWKtKih0RsqG1aIpSiRhBZWDCtJ6nD7O6ks2ayGzMzSA+Bemi9zM0pWPCgJ714989Q8I/x6JvdTU2ts4ed93b2e9
        /73jeHxZMnYyhZet7nsQp6od/htDayN3oOd0mHYtGhnMo4wj4nQpj3pqInPBVyGUbC6DF50KOQ1KUdGfdpYFhBl2LvFfUlZI/MwOhJjLtxoDjF
        2OgJCEgYwVbopc37pF5faweNdb9er5O655NGeyPY8NfX7q231xrGlaZlGNLltDgWVApJpC3IygNgMo5xEPuA5sIZ3A77QvIwolEMKadgq4VRKC
        EAkNm0n7aKfBnGke0EsjM4awYPO5loxgHdtcERVK84OQfBk3MKTqG5up07QS/QcO3mnqO9IkIbWbyEdiDD88Pv+8i4Tv7Y6KJQPdo3I4R0KVJd
        D3LvQERBeRuq6dmt4CAi3dBf8YHD9rnz5VTg2lnGGWte/X2IPhZPx38uVH4t3Pm+/PXxN8c0kdGXcKYYBtiqVdGqNYVxj/gdsk8TxQAcitk9m1
        auC2JcTiWi3Z48wD7lHPSotgAim8OVM/XOjWJzYOHZ6ijdaYxfK8KzAhfZ23mRKIoBA+AsUbDKLMadNwFtE8WlSDgCzGjMptj06NCnbJ+xUH2a
        zngybSCjzsp2gqDrPB5xNhbKSw0pzJ6xEPs89ghPOahjc9xaPWdaKDmDseCxtN3YY/DbNchY7j4mUvZDT8nkC1uGcqUgVh5cITZfYTf+GigPBl
        o6SSzSQhfXChjpNjLspsVgt/5nhyGwnsnkzGKn2Cwfog/PPs19Wfy8eIp/XL9rWLWaDJ7VXDe9Rw32cjioM4Zb/0Kx7YFhD1z2MNGaPXJZ02VP
        9wxzhtqogUne1bcAxpadvPBqfwD+tY4w
    """,
}


@pytest.mark.parametrize("version", PICKLES)
def test_item_keeps_its_data_and_its_methods_raise_an_error(version):
    item = unpickle(zlib.decompress(base64.b64decode(PICKLES[version])))
    assert item.number == 2
    for method in (item.double, item.__init__):
        with pytest.raises(RuntimeError, match="Another version of Python"):
            method()


def all_code(code):
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from all_code(constant)


@pytest.mark.parametrize("module", ["asyncio.base_events", "contextlib", "typing", "rayqueue.aio.consumer"])
def test_code_of_this_python_is_unchanged(module):
    reduce_code = importlib.import_module("ray.cloudpickle.cloudpickle")._code_reduce
    for code in all_code(importlib.import_module(module).__loader__.get_code(module)):
        assert make_code(*reduce_code(code)[1]).co_code == code.co_code
