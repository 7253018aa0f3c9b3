"""What members do together besides consensus: joining, reporting, upgrading and keeping time."""
