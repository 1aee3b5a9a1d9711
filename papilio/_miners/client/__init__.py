"""The part that runs on a miner: it uploads updates and follows the rounds."""
