from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Response
from sqlalchemy.orm import Session

from database import Report, engine
from tasks import app, build_report


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with app:
        yield


def get_session() -> Iterator[Session]:
    with Session(engine) as session:
        yield session


api = FastAPI(lifespan=lifespan)
SessionDependency = Annotated[Session, Depends(get_session)]


@api.post("/reports", status_code=202)
def create_report(text: Annotated[str, Body(embed=True)], session: SessionDependency) -> dict[str, int]:
    session.add(report := Report(text=text))
    session.flush()  # Assigns the id.
    build_report.enqueue(report.id)
    session.commit()  # Stores the report and its job together, even if Valkey is down.
    return {"id": report.id}


@api.get("/reports/{report_id}")
def get_report(report_id: int, session: SessionDependency, response: Response) -> dict[str, list[str] | None]:
    """Responds with 202 if the report is not ready yet."""
    if (report := session.get(Report, report_id)) is None:
        raise HTTPException(404, "no such report")
    if report.most_common is None:
        response.status_code = 202
    return {"most_common": report.most_common}
