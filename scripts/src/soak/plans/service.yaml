apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
transcripts: 2m
models:
  writer: {base_url: "http://127.0.0.1:MODEL_PORT/v1", model: quick}
agents:
  talker: {use: "aip.models:LLMAgent", config: {model: writer}}
  clerk: {use: "agents:Clerk"}
  victim: {use: "agents:Clerk", density: 10} # The density gives it its own cell, which is killed often.
