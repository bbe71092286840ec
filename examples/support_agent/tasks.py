"""A support service for many shops: it indexes their help articles, and an agent answers their customers."""

import os
from collections.abc import Iterator
from dataclasses import dataclass

from pydantic_ai import Agent, RunContext

import store
from durable_agent import call_name, register_types, run_agent
from echomq import BatchItem, Context, Depends, EchoMQ, Limit
from embeddings import Embedder

app = EchoMQ()
register_types(app)


@app.lifespan(queues=["search", "bulk"], concurrency=1)
def load_model() -> Iterator[Embedder]:
    yield Embedder()


@dataclass
class Article:
    tenant: str
    text: str


@app.batch_task(queue="bulk", max_size=32, max_wait=0.2, timeout=60)
def index(items: list[BatchItem[Article]], embedder: Embedder = Depends(Embedder)) -> None:
    texts = [item.value.text for item in items]
    store.save_articles([item.value.tenant for item in items], texts, embedder.embed(texts))


@app.task(queue="search", timeout=10)
def search(tenant: str, query: str, embedder: Embedder = Depends(Embedder)) -> str | None:
    return store.find_article(tenant, embedder.embed([query])[0])


@dataclass
class Conversation:
    job: Context
    tenant: str


agent = Agent(
    os.environ.get("AGENT_MODEL", "test"),
    deps_type=Conversation,
    instructions="Help the customers of a shop. Look up its policy and the order before you refund anything.",
)


@agent.tool
async def search_articles(run: RunContext[Conversation], query: str) -> str | None:
    """Return the help article that is closest to the query."""
    job = await search.options(lane=run.deps.tenant).aenqueue(run.deps.tenant, query)
    return await job.aresult(timeout=60)


@agent.tool
def get_order(run: RunContext[Conversation], order_id: int) -> str:
    """Return the status of an order."""
    return store.get_order(run.deps.tenant, order_id)


@agent.tool(requires_approval=True)
def refund(run: RunContext[Conversation], order_id: int) -> str:
    """Refund an order."""
    store.refund(run.deps.tenant, order_id, run.deps.job.idempotency_key(call_name(run)))
    return "Refunded."


@app.task(queue="chat", timeout=300, limit=Limit(quota=["150/m", "3000/d"], cost="tokens", cost_quota="200000/m"))
async def answer(ctx: Context, tenant: str, question: str, tokens: int) -> str:
    return await run_agent(ctx, agent, question, Conversation(ctx, tenant))
