"""The commands that back up, restore, import, export and maintain the data."""
