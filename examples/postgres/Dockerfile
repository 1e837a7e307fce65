# Build it in AIP's checkout: docker build -f examples/postgres/Dockerfile -t shop:1 .
FROM python:3.14-slim-bookworm
RUN apt-get update && apt-get install -y --no-install-recommends libatomic1 && rm -rf /var/lib/apt/lists/*
COPY . /tmp/aip
RUN pip install --no-cache-dir '/tmp/aip[postgres]' && useradd --uid 1000 --create-home shop
USER 1000
WORKDIR /home/shop/app
COPY examples/postgres/app.py .
CMD ["uvicorn", "app:app", "--host", "0.0.0.0"]
