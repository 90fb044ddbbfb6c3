"""Answers questions about documents with a pretrained model behind Ray Serve. The model scales from zero and back.

    pip install -c constraints.txt '.[serve,tutorial]'
    python examples/async_inference.py

An HTTP request puts a task into a queue and returns its id. Serve starts replicas of the model while tasks are waiting,
and the client asks for the result later. The first run downloads the model (90 MB) from Hugging Face. The example
deletes its data when it ends. `docs/tutorials/async-inference.md` explains each step.
"""

import argparse
import tempfile
import time
from pydoc_data.topics import topics

import numpy as np
import onnxruntime
import requests
from fastapi import FastAPI, HTTPException
from huggingface_hub import hf_hub_download
from pydantic import BaseModel
from ray import serve
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
from ray.serve.schema import TaskProcessorConfig, TaskResult
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler
from tokenizers import Tokenizer

import rayqueue
from rayqueue.serve import BacklogAutoscalingPolicy, QueueAdapter, QueueAdapterConfig, TaskStatus

CLUSTER = "async-inference"
MODEL = "Xenova/all-MiniLM-L6-v2"
TIMEOUT_S = 300
QUIET = {"log_level": "ERROR"}
# Each question names a chapter of Python's language reference, which is part of the standard library.
QUESTIONS = {
    "How do I run cleanup code even if there is an error?": "try",
    "When are the defaults of a function's parameters computed?": "function",
    "How can my objects be used as keys of a dictionary?": "customization",
    "Which method runs if an attribute is missing?": "attribute-access",
}

TASKS = TaskProcessorConfig(
    queue_name="questions",
    adapter=QueueAdapter,
    adapter_config=QueueAdapterConfig(result_ttl=3600, settings={"cluster": CLUSTER}),
    max_retries=2,
    failed_task_queue_name="failed-questions",
)

AUTOSCALING = AutoscalingConfig(
    min_replicas=0,
    max_replicas=2,
    target_ongoing_requests=2,
    upscale_delay_s=1,
    downscale_delay_s=3,
    policy=AutoscalingPolicy(
        policy_function=BacklogAutoscalingPolicy, policy_kwargs={"queue_name": TASKS.queue_name, "cluster": CLUSTER}
    ),
)


@serve.deployment(autoscaling_config=AUTOSCALING, max_ongoing_requests=1, logging_config=QUIET)
@task_consumer(task_processor_config=TASKS)
class Reader:
    """Finds the paragraph of a document whose meaning is the closest to a question."""

    def __init__(self) -> None:
        self._tokenizer = Tokenizer.from_pretrained(MODEL).compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # Each replica reserves one CPU.
        self._model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)

    @task_handler(name="answer")
    def answer(self, question: str, document: str) -> dict:
        paragraphs = [" ".join(words) for part in document.split("\n\n") if len(words := part.split()) >= 10]
        if not paragraphs:
            raise ValueError("The document has no paragraph with at least ten words.")
        scores = np.array([self._embed(paragraph) for paragraph in paragraphs]) @ self._embed(question)
        return {"paragraph": paragraphs[scores.argmax()], "score": float(scores.max())}

    def _embed(self, text: str) -> np.ndarray:
        """Returns a unit vector of 384 floats. Texts with similar meanings get similar vectors."""
        (encoding,) = self._tokenizer.encode_batch([text])
        ids = np.array([encoding.ids], np.int64)[:, :256]
        mask = np.array([encoding.attention_mask], np.int64)[:, :256]
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        (tokens,) = self._model.run(["last_hidden_state"], inputs)
        vector = tokens[mask == 1].sum(axis=0)
        return vector / np.linalg.norm(vector)


class Question(BaseModel):
    question: str
    document: str


api = FastAPI()


@serve.deployment(ray_actor_options={"num_cpus": 0}, logging_config=QUIET)
@serve.ingress(api)
class Api:
    """Accepts questions and returns their answers. It keeps no state, so it can have any number of replicas."""

    def __init__(self) -> None:
        self._tasks = instantiate_adapter_from_config(TASKS)

    @api.post("/", status_code=202)
    async def ask(self, body: Question) -> TaskResult:
        return await self._tasks.enqueue_task_async("answer", kwargs=body.model_dump())

    @api.get("/{task_id}")
    async def get(self, task_id: str) -> TaskResult:
        task = await self._tasks.get_task_status_async(task_id)
        if task.status == TaskStatus.UNKNOWN:
            raise HTTPException(404, "The task does not exist or has expired.")
        return task


def deploy(port: int) -> None:
    serve.start(http_options={"port": port}, logging_config=QUIET)
    serve.run(Reader.bind(), name="reader", route_prefix=None)
    serve.run(Api.bind(), name="questions", route_prefix="/questions")


def ask(url: str, question: str, document: str) -> str:
    """Sends a question, and returns the URL of its task."""
    response = requests.post(url, json={"question": question, "document": document}, timeout=TIMEOUT_S)
    response.raise_for_status()
    return f"{url}{response.json()['id']}"


def get_task(url: str) -> dict:
    response = requests.get(url, timeout=TIMEOUT_S)
    response.raise_for_status()
    return response.json()


def watch(task_urls: list[str]) -> list[dict]:
    """Prints the progress until all tasks have finished and no replica is left. Returns the tasks."""
    started, previous = time.monotonic(), None
    while (elapsed := time.monotonic() - started) < TIMEOUT_S:
        tasks = [get_task(url) for url in task_urls]
        replicas = serve.status().applications["reader"].deployments["Reader"].replica_states.get("RUNNING", 0)
        progress = f"replicas: {replicas}  tasks: {' '.join(task['status'] for task in tasks)}"
        if progress != previous:
            print(f"{elapsed:3.0f} s  {progress}")
        if replicas == 0 and all(TaskStatus(task["status"]).is_final for task in tasks):
            return tasks
        previous = progress
        time.sleep(1)
    raise TimeoutError(f"The tasks did not finish within {TIMEOUT_S} s.")


def run(url: str) -> bool:
    """Asks the questions and prints the results. Returns whether only the question about an empty document failed."""
    documents = {question: topics[chapter] for question, chapter in QUESTIONS.items()}
    documents["What does an empty document say?"] = ""
    tasks = watch([ask(url, question, document) for question, document in documents.items()])
    for question, task in zip(documents, tasks, strict=True):
        result = task["result"]
        text = f"{result['score']:.2f}  {result['paragraph'][:100]}" if task["status"] == "SUCCESS" else result
        print(f"\n{question}\n  {text}")
    return [task["status"] for task in tasks] == ["SUCCESS"] * len(QUESTIONS) + ["FAILURE"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=8000, help="The HTTP port of Ray Serve.")
    arguments = parser.parse_args()
    hf_hub_download(MODEL, "onnx/model.onnx")  # This downloads the model once, before the replicas need it.
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=directory):
        try:
            deploy(arguments.port)
            succeeded = run(f"http://127.0.0.1:{arguments.port}/questions/")
        finally:
            for application in ("questions", "reader"):
                serve.delete(application)
            if not serve.status().applications:  # Other applications may be using this Ray cluster.
                serve.shutdown()
    raise SystemExit(0 if succeeded else 1)


if __name__ == "__main__":
    main()
