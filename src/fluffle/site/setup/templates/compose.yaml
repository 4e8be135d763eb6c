# Fluffle site <name>. Write the path of its data into the file .env beside this one. Then:
#   docker compose run --rm site site check /site    trains once and sends nothing
#   docker compose up --detach                       starts it now and after every restart
#   docker compose logs --follow                     its log
#   docker compose run --rm --publish 127.0.0.1:8090:8090 site site page /site --address 0.0.0.0
#                                                    serves its page
name: fluffle-<lower>

services:
  site:
    # In Fluffle's source, `docker compose build` makes this image. For one with a study's packages:
    # `docker build --build-arg PROJECT=FOLDER --tag NAME .`, and IMAGE=NAME in .env.
    image: ${IMAGE:-fluffle:cpu}
    command: site join /site --stay
    user: "<uid>:<gid>" # the owner of this folder
    init: true
    restart: unless-stopped
    stop_grace_period: 1h # a site finishes its training before it stops
    environment:
      HF_HOME: /site/huggingface # a model of the hub is downloaded once, and to the disk
    volumes:
      - .:/site # settings, password, policy and audit log
      - type: bind
        source: ${DATA:?write the path of the data into .env, as DATA=/path}
        target: <data>
        read_only: true
        bind:
          create_host_path: false
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    # The sandbox starts only if you add seccomp=unconfined, apparmor=unconfined and
    # systempaths=unconfined: see docs/sandbox.md.
    security_opt: [no-new-privileges:true]
    logging: # at most 100 MB
      driver: json-file
      options: {max-size: 10m, max-file: "10"}
