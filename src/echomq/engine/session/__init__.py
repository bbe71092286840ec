"""An application's connections to its server, and the code that sends, retries and encrypts requests over them."""
