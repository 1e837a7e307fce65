import aip


class Sorter(aip.Agent):
    @aip.capability(durable=True)
    async def sort(self, text: str, ctx: aip.Context) -> str:
        answer = await ctx.model("reader").chat(messages=[{"role": "user", "content": text}])
        return str(answer["text"])
