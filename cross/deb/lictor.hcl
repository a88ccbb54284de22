# The agent reads every .hcl and .json file of this directory, in alphabetical order. The settings are Consul's.
#
# To configure this host securely and start the agent, run one of these commands as root:
#   lictor init -start                     # the first server, or a hub
#   lictor init -start -join=INVITATION    # any other host; `lictor invite` prints an invitation
# They write init.hcl and init-secrets.hcl. Add your own settings here, or in further files.

# To use another directory, change this before you run `lictor init`.
data_dir = "/var/lib/lictor"
