from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Response

from echomq import JobFailedError, ResultNotFoundError, ResultTimeoutError
from echomq.errors import InvalidIdError
from tasks import Document, Report, app, build_report


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with app:
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/reports", status_code=202)
async def create_report(document: Document) -> dict[str, str]:
    job = await build_report.aenqueue(document)
    return {"id": job.job_id}


@api.get("/reports/{job_id}")
async def get_report(job_id: str, response: Response) -> Report | None:
    """Wait briefly for the report. Responds with 202 if it is not ready yet."""
    try:
        return await build_report.handle(job_id).aresult(timeout=5)
    except ResultTimeoutError:
        response.status_code = 202
        return None
    except (InvalidIdError, ResultNotFoundError):
        raise HTTPException(404, "no such report") from None
    except JobFailedError:
        raise HTTPException(500, "the report could not be built") from None
