"""An application of ordinary size for `application.py`: a Wagtail site with boto3, Stripe, pandas and OpenAI."""
