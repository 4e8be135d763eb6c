"""The *training process* of a site: a child process that runs the task's code.

    the site's service ──request──> [launcher ─>] [sandbox ─>] the child
                       <──progress, log lines, one reply──

The service has the keys, the policy and the audit log, and never imports a task or a framework.
The task's code can make the child say anything, so the service checks every reply.
"""
