"""Starts, finds and stops the Ray cluster on which a platform runs. The entry point is `launcher`.

launcher       starts, finds and stops the platform of a data directory; `boot` starts its actors
ray_head       the command and the environment of `ray start --head`
fork_server    Ray's head with a fork server, which forks actor processes (`worker`) and inspections (`forked_inspection`)
dashboard      Ray's dashboard without the module that contacts other hosts
external_ray   a platform on a Ray that another program started
local_nodes    further Ray nodes as processes of this machine, started here or by Ray's autoscaler (`node_provider`)
step           work that runs after Ray starts and before the actors do, for `replicas` and `keys`
formation      the step that founds a group of replicas, or starts its members for a restore
unsealing      the step that fetches the data directory's encryption key from the nodes
database_head  holds the lease of a database for a platform on Ray; `watchdog` kills that platform without it
ray_job        a command that runs on another cluster's head, as a Ray job

Every command of `aip` imports some of these modules, and `import ray` takes half a second. So only `node_provider` imports Ray at
its top; the others do it in separate processes, or inside functions.
"""
