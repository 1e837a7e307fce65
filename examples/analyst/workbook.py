"""Writes sales.xlsx into the current folder: a thousand orders, the same ones each time."""

import random

from openpyxl import Workbook

draw, book = random.Random(1), Workbook()
book.active.append(["Region", "Order", "USD"])
for number in range(1, 1001):
    (region,) = draw.choices(["North", "East", "South", "West"], [4, 2, 3, 1])
    book.active.append([region, f"A{number}", draw.randrange(500, 50_000) / 100])
book.save("sales.xlsx")
