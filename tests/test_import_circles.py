"""No modules import each other in a circle. The contracts of setup.cfg do not see one between a package and its own modules."""

from graphlib import TopologicalSorter

import grimp


def test_the_modules_have_an_order_of_imports() -> None:
    graph = grimp.build_graph("aip", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}

    order = list(TopologicalSorter(imports).static_order())  # A `CycleError` names the circle.

    assert order.index("aip.errors") < order.index("aip.actors.cell.process")
