# An assistant that was told something on Monday and knows it on Friday. Works offline, without a model.
#
#   aip submit examples/assistant/plan.yaml -i user=ada -i say="I am allergic to nuts"
#   aip submit examples/assistant/plan.yaml -i user=ada -i say="Do I have a food allergy?"
apiVersion: aip/v3
kind: Plan
metadata:
  name: assistant
  description: Remembers what a person says, and answers their questions with it.
inputs:
  user: {type: string, minLength: 1, description: Whose memory it is.}
  say: {type: string, minLength: 1, maxLength: 4000, description: A question or something to remember.}
agents:
  assistant: {use: "agents:Assistant"}
  memory: {use: "aip.memory:Memory", key: "${{ inputs.user }}"} # one for each person, for all runs
tasks:
  recall:
    agent: memory
    capability: recall
    with: {query: "${{ inputs.say }}", limit: 3}
  answer:
    agent: assistant
    capability: answer
    with: {say: "${{ inputs.say }}", known: "${{ tasks.recall.output }}"}
  remember: # a question says nothing new
    needs: [recall]
    if: "${{ !inputs.say.endsWith('?') }}"
    agent: memory
    capability: remember
    with: {text: "${{ inputs.say }}", person: "${{ inputs.user }}", session: "${{ run.id }}"}
outputs:
  answer: "${{ tasks.answer.output }}"
