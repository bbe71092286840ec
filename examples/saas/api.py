"""The web application. Start it with `uvicorn api:api`."""

from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any
from zoneinfo import available_timezones

from fastapi import Body, Cookie, Depends, FastAPI, HTTPException, Query, Request, Response
from fastapi.responses import StreamingResponse
from fastapi.staticfiles import StaticFiles
from pydantic import HttpUrl
from sqlalchemy import func, select

from database import Contact, Endpoint, Report, Session, Tenant, Upload
from echomq import JobHandle
from imports import InvalidFileError, start_import
from reports import schedule_report
from tasks import app
from webhooks import publish

MAX_UPLOAD_MB = 20
TIMEZONES = available_timezones()
NAME = r"^[^\x00]{1,255}$"


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with app:
        yield


api = FastAPI(lifespan=lifespan)


def get_tenant(token: Annotated[str, Cookie(pattern=r"^[\w-]*$")] = "") -> Tenant:
    """Stands in for your own authentication."""
    with Session() as session:
        if tenant := session.scalar(select(Tenant).filter_by(token=token)):
            return tenant
    raise HTTPException(401, "Sign up first.")


CurrentTenant = Annotated[Tenant, Depends(get_tenant)]


def get_job(job_id: str, tenant: CurrentTenant) -> JobHandle[Any]:
    """Job ids are guessable and `app.handle` opens any job, so check that this one belongs to the tenant."""
    with Session() as session:
        if job_id.isalnum() and session.scalar(select(Upload.id).filter_by(tenant_id=tenant.id, job_id=job_id)):
            return app.handle(job_id)
    raise HTTPException(404, "No such job.")


OwnJob = Annotated[JobHandle[Any], Depends(get_job)]


async def read_file(request: Request) -> bytes:
    content = bytearray()
    async for chunk in request.stream():
        content += chunk
        if len(content) > MAX_UPLOAD_MB * 1_000_000:
            raise HTTPException(413, f"The file is larger than {MAX_UPLOAD_MB} MB.")
    return bytes(content)


@api.post("/tenants", status_code=201)
def sign_up(name: Annotated[str, Body(pattern=NAME)], timezone: Annotated[str, Body()], response: Response) -> None:
    if timezone not in TIMEZONES:
        raise HTTPException(422, "Enter a time zone such as Asia/Tokyo.")
    with Session.begin() as session:
        session.add(tenant := Tenant(name=name, timezone=timezone))
        session.flush()  # Assigns the id and the token.
        schedule_report(tenant)
    response.set_cookie("token", tenant.token, httponly=True, samesite="strict")


@api.get("/overview")
def overview(tenant: CurrentTenant) -> dict[str, Any]:
    stored = select(func.count()).where(Contact.upload_id == Upload.id).scalar_subquery().label("stored")
    uploads = select(Upload.job_id, Upload.filename, Upload.rows, stored).filter_by(tenant_id=tenant.id)
    reports = select(Report.day, Report.new_contacts).filter_by(tenant_id=tenant.id)
    with Session() as session:
        upload = session.execute(uploads.order_by(Upload.id.desc()).limit(1)).first()
        return {
            "name": tenant.name,
            "timezone": tenant.timezone,
            "upload": upload and upload._asdict(),
            "endpoints": session.scalars(select(Endpoint.url).filter_by(tenant_id=tenant.id)).all(),
            "reports": [each._asdict() for each in session.execute(reports.order_by(Report.day.desc()).limit(7))],
        }


@api.post("/endpoints", status_code=201)
def add_endpoint(tenant: CurrentTenant, url: Annotated[HttpUrl, Body(embed=True)]) -> dict[str, str]:
    with Session.begin() as session:
        session.add(endpoint := Endpoint(tenant_id=tenant.id, url=str(url)))
    return {"secret": f"whsec_{b64encode(endpoint.secret).decode()}"}


@api.post("/events", status_code=202)
def send_test_event(tenant: CurrentTenant) -> None:
    with Session.begin() as session:
        publish(session, tenant.id, {"type": "test", "data": {"tenant": tenant.name}})


@api.post("/imports", status_code=202)
def upload_file(
    tenant: CurrentTenant, filename: Annotated[str, Query(pattern=NAME)], content: Annotated[bytes, Depends(read_file)]
) -> dict[str, str]:
    try:
        return {"job_id": start_import(tenant.id, filename, content)}
    except InvalidFileError as error:
        raise HTTPException(422, str(error)) from error


@api.get("/jobs/{job_id}/events")
async def follow_job(job: OwnJob) -> StreamingResponse:
    events = (event.to_sse() async for event in job.aevents(keepalive=15))
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    return StreamingResponse(events, media_type="text/event-stream", headers=headers)


@api.post("/jobs/{job_id}/cancel", status_code=202)
def cancel_job(job: OwnJob) -> None:
    job.cancel("cancelled by the customer")


api.mount("/", StaticFiles(directory=Path(__file__).with_name("static"), html=True))
