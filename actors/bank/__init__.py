"""The bank: accounts of projects, sales, stakes and paid calls."""
