"""What synchronous training and DiLoCo share: the job, its loops and its public interface."""
