"""all-MiniLM-L6-v2 on onnxruntime. Nothing here knows about jobs."""

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Padding, Tokenizer, Truncation

REPOSITORY = "Xenova/all-MiniLM-L6-v2"


class Embedder:
    """Turns texts into vectors of length 1. One call uses all cores."""

    def __init__(self) -> None:
        self._session = onnxruntime.InferenceSession(hf_hub_download(REPOSITORY, "onnx/model.onnx"))
        self._tokenizer = Tokenizer.from_pretrained(REPOSITORY).compile()

    def embed(self, texts: list[str]) -> np.ndarray:
        encodings = self._tokenizer.encode_batch(texts, padding=Padding(), truncation=Truncation(max_length=256))
        ids = np.array([encoding.ids for encoding in encodings], np.int64)
        mask = np.array([encoding.attention_mask for encoding in encodings], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        (tokens,) = self._session.run(["last_hidden_state"], inputs)
        sums = tokens.sum(axis=1, where=mask[:, :, None] == 1)
        return sums / np.linalg.norm(sums, axis=1, keepdims=True)
