"""Reading of users' tables, shared by data tables and tables of worker times."""
