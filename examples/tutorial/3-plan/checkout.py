import aip

with aip.connect(start=True) as platform:
    run = platform.submit("plan.yaml", {"items": ["mug", "mug"]})
    *_, last = platform.watch(run)
    print(last["state"], last["outputs"])
