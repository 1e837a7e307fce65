# The same with a model, which reads what fits the question, and remembers both sides of the conversation.
#
#   aip submit examples/assistant/plan-with-model.yaml -i user=ada -i say="Do I have a food allergy?"
#
# Put your endpoint and its model under `models`; a local server needs no api_key.
apiVersion: aip/v3
kind: Plan
metadata:
  name: assistant-with-model
inputs:
  user: {type: string, minLength: 1, description: Whose memory it is.}
  say: {type: string, minLength: 1, maxLength: 4000}
models:
  writer: {base_url: "http://127.0.0.1:8080/v1", model: small}
agents:
  assistant:
    use: aip.models:LLMAgent
    key: "${{ inputs.user }}" # its memory has the same name
    config:
      model: writer
      instructions: You are a person's assistant. Answer briefly, and name the day on which you were told something.
      memory: {recall: 5}
tasks:
  answer: {agent: assistant, capability: ask, with: {prompt: "${{ inputs.say }}"}}
outputs:
  answer: "${{ tasks.answer.output }}"
