"""Count each tenant's new contacts every night."""

from datetime import datetime, time, timedelta
from zoneinfo import ZoneInfo

from sqlalchemy import func, select

from database import Contact, Report, Session, Tenant
from echomq import Context, MisfirePolicy
from tasks import app


@app.task(queue="reports")
def build_report(ctx: Context, tenant_id: int) -> None:
    with Session.begin() as session:
        zone = ZoneInfo(session.get_one(Tenant, tenant_id).timezone)
        today = (ctx.scheduled_at or ctx.enqueued_at).astimezone(zone).date()
        day = today - timedelta(days=1)
        start, end = (datetime.combine(each, time.min, zone) for each in (day, today))
        contacts = select(func.count()).where(
            Contact.tenant_id == tenant_id, Contact.created_at >= start, Contact.created_at < end
        )
        session.merge(Report(tenant_id=tenant_id, day=day, new_contacts=session.scalar(contacts)))


def schedule_report(tenant: Tenant) -> None:
    message = build_report.options(lane=tenant.id).message(tenant.id)
    app.schedule(f"report-{tenant.id}", message, cron="30 2 * * *", tz=tenant.timezone, misfire=MisfirePolicy.all())
