"""Mail between the processes of a group with links, and the discovery and backups that use it."""
