api_version: 3
name: links
description: A centre and four sites
participants:
  - {name: centre, type: server, org: all, fed_learn_port: 8002, default_host: 10.77.0.1, host_names: [localhost]}
  - {name: site0, type: client, org: all}
  - {name: site1, type: client, org: all}
  - {name: site2, type: client, org: all}
  - {name: site3, type: client, org: all}
  - {name: admin@example.org, type: admin, org: all, role: project_admin}
builders:
  - path: nvflare.lighter.impl.workspace.WorkspaceBuilder
  - path: nvflare.lighter.impl.static_file.StaticFileBuilder
    args: {config_folder: config}
  - path: nvflare.lighter.impl.cert.CertBuilder
  - path: nvflare.lighter.impl.signature.SignatureBuilder
