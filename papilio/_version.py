"""The version of Papilio. setup.py, CMakeLists.txt and the release workflow read it from here."""

VERSION = "0.3.0"

# The refusal of a peer that speaks another protocol. Peers do not send their own release number.
INSTALL_THIS = f"the job runs another version; install the job's version, papilio {VERSION}"
# The end of an error about something that a later version has written for this host.
INSTALL_NEWER = f"a newer Papilio than {VERSION}; ask the job's owner which version to install"
