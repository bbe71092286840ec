"""The sizes, health and details of queues, lanes and jobs."""
