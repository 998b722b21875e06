"""Books each sale once. With --drain, it stops when none is left, and prints each day's total."""

import sqlite3
import sys

import kvs_client

books = sqlite3.connect("books.db", timeout=60)
books.executescript("""
    CREATE TABLE IF NOT EXISTS sales (id TEXT PRIMARY KEY, day TEXT, total INTEGER);
    CREATE TABLE IF NOT EXISTS gaps (first TEXT PRIMARY KEY, count INTEGER);
""")

drain = "--drain" in sys.argv
for entry in kvs_client.Client().consume("sales", follow=not drain, gap_wait=0 if drain else 60):
    sale = (entry.id, entry.value["day"], entry.value["total"])
    with books:
        books.execute("INSERT OR IGNORE INTO sales VALUES (?, ?, ?)", sale)
        for gap in entry.missing:
            books.execute("INSERT OR IGNORE INTO gaps VALUES (?, ?)", (gap.first, gap.count))
    entry.ack()
    print("booked", *sale, flush=True)

for day, total in books.execute("SELECT day, sum(total) FROM sales GROUP BY day"):
    print(day, "total", total)
