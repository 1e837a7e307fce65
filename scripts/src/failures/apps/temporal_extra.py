# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The door and the further workflows of the extra scenarios on Temporal."""

import asyncio
import os
import uuid

from temporalio import activity, common, exceptions, workflow

with workflow.unsafe.imports_passed_through():
    import peer_bank
    import temporal_door
    from temporal_door import QUEUE, approve, start, status
    from temporal_manager import ACTIVITIES, FLOWS, execute, pay
    from temporalio.api.common.v1 import WorkflowExecution
    from temporalio.api.workflowservice import v1 as requests
    from temporalio.service import RPCError
    from temporalio.worker import WorkerDeploymentConfig

__all__ = ["approve", "enqueue", "launch", "read_again", "start", "status"]
PAYMENTS_QUEUE = f"{QUEUE}-payments"
BUILD = None  # With the name of a build, work stays on the build that began it.


@activity.defn
async def read_statement() -> dict:
    return await peer_bank.post("/look", None, to="statement", key=str(os.getpid()))


@workflow.defn
class Settle:
    @workflow.run
    async def run(self) -> str:
        await execute(pay, "agency", 50)
        statement = await execute(read_statement)
        due = statement["due"]
        if due <= 0:
            raise exceptions.ApplicationError(f"the statement asks for {due}")
        return await execute(pay, "owner", due)


@workflow.defn
class QueuedPayment:
    @workflow.run
    async def run(self, to: str, amount: int) -> str:
        return await execute(pay, to, amount, task_queue=PAYMENTS_QUEUE)


async def launch() -> None:
    ACTIVITIES.append(read_statement)
    FLOWS.update(settle=Settle, queued_payment=QueuedPayment)
    await (launch_build(BUILD) if BUILD else temporal_door.launch())
    temporal_door.serve(PAYMENTS_QUEUE, max_concurrent_activities=1)


async def launch_build(build: str) -> None:
    """Start a worker of this build, and send all new work to it."""
    version = common.WorkerDeploymentVersion(QUEUE, build)
    await temporal_door.launch(
        deployment_config=WorkerDeploymentConfig(version, True, common.VersioningBehavior.PINNED)
    )
    request = requests.SetWorkerDeploymentCurrentVersionRequest(
        namespace="default", deployment_name=QUEUE, build_id=build, identity=QUEUE
    )
    while True:
        try:
            await temporal_door.client.workflow_service.set_worker_deployment_current_version(request)
            break
        except RPCError:  # The server knows a build only once its worker has polled.
            await asyncio.sleep(1)
    await asyncio.sleep(5)  # The new routing reaches the task queues a moment later.


async def enqueue(key: str, to: str, amount: int, is_urgent: bool) -> None:
    await start("queued_payment", key, to, amount, priority=common.Priority(1 if is_urgent else 3))


async def read_again(key: str) -> None:
    """Reset the workflow to the task that scheduled its read."""
    history = await temporal_door.client.get_workflow_handle(key).fetch_history()
    scheduled = (event.activity_task_scheduled_event_attributes for event in history.events)
    (read,) = (task for task in scheduled if task.activity_type.name == "read_statement")
    request = requests.ResetWorkflowExecutionRequest(
        namespace="default",
        workflow_execution=WorkflowExecution(workflow_id=key),
        reason="the statement was corrected",
        workflow_task_finish_event_id=read.workflow_task_completed_event_id,
        request_id=str(uuid.uuid4()),
    )
    await temporal_door.client.workflow_service.reset_workflow_execution(request)
