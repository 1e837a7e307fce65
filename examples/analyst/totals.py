"""The script that the stand-in writes: it sums the last column of a workbook's first sheet, by its first column."""

import sys
from collections import Counter

from matplotlib import pyplot
from openpyxl import load_workbook

header, *rows = load_workbook(sys.argv[1], data_only=True).worksheets[0].values
sums: Counter[str] = Counter()
for row in filter(any, rows):
    sums[str(row[0])] += row[-1] or 0

figure, axes = pyplot.subplots(figsize=(6, 2.6), layout="constrained")
axes.bar_label(axes.bar(*zip(*sums.most_common(), strict=True)), fmt="{:,.0f}")
axes.set(title=f"{header[-1]} by {header[0]}", ymargin=0.15)
figure.savefig("chart.png", dpi=120)
print(f"The total of {header[-1]} is **{sums.total():,.2f}**.")
