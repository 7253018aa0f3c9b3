"""What members do together besides consensus: joining, reporting and upgrading."""
