"""The compute layer: agents' code, and the environments in which it runs. Begin with `bundle.py`.

bundle.py        copies the code beside a plan, and stores the copy under its digest
copy_guard.py    refuses agents' writes to the stored copy of their code
environment.py   the variables and the working folder of a plan
inspection.py    reads the manifests of agents in a child process
large_files.py   stores a large file once for all bundles
notebook.py      turns the classes of a notebook into a module
sandbox          confines untrusted code
workspace        files on which a model runs commands, in a sandbox
attestation      checks the hardware evidence of a node
"""
