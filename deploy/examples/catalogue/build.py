"""Loads prices.csv into the SQLite database that the argument names, or changes nothing."""

import csv
import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], timeout=20)
db.execute("PRAGMA journal_mode = WAL")
db.execute("CREATE TABLE IF NOT EXISTS prices (sku TEXT PRIMARY KEY, name TEXT, cents INTEGER)")
with open("prices.csv", encoding="utf-8-sig", newline="") as file, db:
    rows = ((row["sku"], row["name"], int(row["cents"])) for row in csv.DictReader(file))
    db.execute("DELETE FROM prices")
    db.executemany("INSERT INTO prices VALUES (?, ?, ?)", rows)
