"""An application that builds and uses models at import, which starts the native threads of their libraries."""

import os
from typing import Any

import numpy as np
import onnxruntime
import xgboost
from onnx import TensorProto, helper, numpy_helper

from echomq import EchoMQ
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ()
RNG = np.random.default_rng()
ROWS = np.arange(4096 * 8, dtype=np.float32).reshape(-1, 8)
WEIGHTS = np.ones(140 * 2**20 // 8) if os.environ.get("LARGE") else None
BOOSTER = xgboost.train({"nthread": 2}, xgboost.DMatrix(ROWS, label=np.full(len(ROWS), 7), nthread=2), 2)


def create_session() -> Any:
    """Return a model that adds up each row."""
    rows, sums = (helper.make_tensor_value_info(name, TensorProto.FLOAT, [None, None]) for name in ("rows", "sums"))
    ones = numpy_helper.from_array(np.ones((8, 64), dtype=np.float32), "ones")
    graph = helper.make_graph([helper.make_node("MatMul", ["rows", "ones"], ["sums"])], "sum", [rows], [sums], [ones])
    model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 13)])
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 2
    return onnxruntime.InferenceSession(model.SerializeToString(), options)


SESSION = create_session()


def predict() -> dict[str, float]:
    return {
        "xgboost": round(float(BOOSTER.predict(xgboost.DMatrix(ROWS, nthread=2))[0])),
        "onnx": float(SESSION.run(None, {"rows": ROWS})[0][0, 0]),
        "random": RNG.random(),
        "pid": os.getpid(),
    }


predict()
app.task(name="threads", queue="threads", timeout=60, max_attempts=1)(predict)
app.task(name="processes", queue="processes", timeout=60, max_attempts=1, executor="process")(predict)


pin_default_jobs(app)
