"""The web dashboard. Requires the `dashboard` extra."""

try:
    from echomq.dashboard.app import Dashboard
    from echomq.dashboard.auth import AuthCallback, AuthResult, BasicAuth, User
    from echomq.dashboard.redaction import REDACTED, RedactHook
except ImportError as error:
    error.add_note(
        'The dashboard requires the "dashboard" extra.'
        ' In a checkout of the echomq repository, run: pip install ".[dashboard]"'
    )
    raise

__all__ = ["REDACTED", "AuthCallback", "AuthResult", "BasicAuth", "Dashboard", "RedactHook", "User"]
