"""Conformance with NVIDIA's client. It runs in a process of its own, this file as a script, so that gevent stays out of
the other tests.
"""

import subprocess
import sys

import pytest

DATATYPES = ("FP32", "BOOL", "UINT8", "UINT16", "UINT32", "UINT64", "INT8", "INT16", "INT32", "INT64", "FP16", "FP64")


def test_the_server_conforms_to_nvidias_triton_client():
    from fog_common.wire.serving.deployment import Signature, TensorSpec
    from support.echo_server import echo_server

    specs = tuple(TensorSpec(datatype, datatype, (-1, 2)) for datatype in DATATYPES)
    with echo_server(Signature(specs, specs, classes=("cat", "bär"))) as served:
        subprocess.run([sys.executable, __file__, served.url.removeprefix("http://")], check=True, timeout=120)


def converse(address: str) -> None:
    import numpy as np
    from tritonclient import http
    from tritonclient.utils import InferenceServerException, triton_to_np_dtype

    client = http.InferenceServerClient(address, concurrency=8)
    assert (
        client.is_server_live()
        and client.is_server_ready()
        and client.is_model_ready("pets")
        and client.is_model_ready("pets", "4")
    )
    assert not client.is_model_ready("dogs") and not client.is_model_ready("pets", "5")
    assert client.get_server_metadata()["extensions"] == ["binary_tensor_data"]
    metadata = client.get_model_metadata("pets", "3")
    assert (metadata["versions"], metadata["inputs"][0]) == (
        ["3", "4"],
        {"name": "FP32", "datatype": "FP32", "shape": [-1, 2]},
    )
    assert metadata["outputs"][-1] == {"name": "class", "datatype": "BYTES", "shape": [-1]}

    arrays = {}
    for name in DATATYPES:
        dtype = triton_to_np_dtype(name)
        limits = np.finfo(dtype) if "FP" in name else np.iinfo(np.uint8 if name == "BOOL" else dtype)
        arrays[name] = np.array([[limits.min, limits.max], [1, 0]], dtype)

    def inputs(binary=DATATYPES):
        return [
            http.InferInput(name, [2, 2], name).set_data_from_numpy(x, name in binary) for name, x in arrays.items()
        ]

    for binary in (DATATYPES, DATATYPES[::2], ("FP16",)):
        for compression in (None, "gzip", "deflate"):
            outputs = [http.InferRequestedOutput(name, name in binary) for name in reversed(DATATYPES)]
            packing = {"request_compression_algorithm": compression, "response_compression_algorithm": compression}
            result = client.infer(
                "pets", inputs(binary), "4", outputs, "one", timeout=10**7, parameters={"mine": 1}, **packing
            )
            response = result.get_response()
            assert (response["id"], response["model_version"], response["parameters"]["mine"]) == ("one", "4", 1)
            assert [(each["name"], "data" not in each) for each in response["outputs"]] == [
                (name, name in binary) for name in reversed(DATATYPES)
            ]
            for name, x in arrays.items():
                np.testing.assert_array_equal(result.as_numpy(name), x, strict=True)

    for number, pending in enumerate(
        [client.async_infer("pets", inputs(), request_id=str(number)) for number in range(8)]
    ):
        result = pending.get_result()
        assert (result.get_response()["id"], result.as_numpy("class").tolist()) == (
            str(number),
            ["bär".encode(), b"cat"],
        )

    words = http.InferInput("FP32", [1], "BYTES").set_data_from_numpy(np.array([b"word"], object))
    for change, status, text in (
        ({"model_name": "dogs"}, "404", "unknown model"),
        ({"inputs": [words]}, "400", "the model takes the inputs"),
        ({"outputs": [http.InferRequestedOutput("FP16", False)]}, "400", "binary data only"),
        ({"outputs": [http.InferRequestedOutput("FP32", class_count=1)]}, "400", "output 'class'"),
        ({"request_id": "refuse deadline"}, "504", "as asked"),
    ):
        with pytest.raises(InferenceServerException, match=rf"\[{status}\] .*{text}"):
            client.infer(**{"model_name": "pets", "inputs": inputs(), **change})
    client.close()


if __name__ == "__main__":
    converse(sys.argv[1])
