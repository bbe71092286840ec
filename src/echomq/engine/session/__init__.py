"""An application's connections, and the runner that sends calls over them."""
